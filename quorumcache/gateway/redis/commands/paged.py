"""Shared parts of the commands whose values are trees: storing a value, and the arguments of pops."""

from __future__ import annotations

from typing import Final

from quorumcache.gateway.redis.keyspace.keys import Keys, Value
from quorumcache.gateway.redis.protocol.errors import SYNTAX, Fault
from quorumcache.gateway.redis.protocol.numbers import at_least, double
from quorumcache.gateway.redis.structures.tree import Tree

TWO_KEYS: Final = (1, 2, 1)
KEYS_BEFORE_TIMEOUT: Final = (1, -2, 1)


def store(keys: Keys, value: Value, tree: Tree, event: str) -> None:
    """Save `tree` as the content of `value`, and publish `event`. An empty tree deletes the key."""
    if len(tree):
        value.body = tree.save()
        keys.save(value)
        keys.notify(event, value.key)
    else:
        keys.notify(event, value.key)
        _delete(keys, value.key)


def store_result(keys: Keys, value: Value, tree: Tree, event: str) -> None:
    """Do the same as `store` for the destination of a command such as ZUNIONSTORE: an empty result is no `event`."""
    if len(tree):
        store(keys, value, tree, event)
    else:
        _delete(keys, value.key)


def _delete(keys: Keys, key: bytes) -> None:
    if keys.delete(key):
        keys.notify("del", key)


def timeout_s(word: bytes, keys: Keys) -> float:
    """Return the timeout of a blocking pop."""
    return checked_timeout_s(double(word, "ERR timeout is not a float or out of range") * 1000, keys)


def checked_timeout_s(timeout_ms: float, keys: Keys) -> float:
    """Return a timeout in seconds, or raise Redis's error for it."""
    if timeout_ms < 0:
        raise Fault("ERR timeout is negative")
    if timeout_ms + keys.now_ms >= 1 << 63:
        raise Fault("ERR timeout is out of range")
    return timeout_ms / 1000


def is_first_of(word: bytes, choices: tuple[bytes, bytes]) -> bool:
    """Return whether `word` is the first of two options, such as LEFT and RIGHT. It has to be one of them."""
    if word.upper() not in choices:
        raise Fault(SYNTAX)
    return word.upper() == choices[0]


def multiple_pop(words: list[bytes], ends: tuple[bytes, bytes]) -> tuple[list[bytes], bool, int]:
    """Parse `numkeys key... end [COUNT count]`. Return the keys, whether the end is the first of `ends`, and count."""
    end_at = 1 + at_least(1, words[0], "ERR numkeys should be greater than 0")
    if end_at >= len(words):
        raise Fault(SYNTAX)
    is_first, count, rest = is_first_of(words[end_at], ends), 1, words[end_at + 1 :]
    if len(rest) >= 2 and rest[0].upper() == b"COUNT":
        count, rest = at_least(1, rest[1], "ERR count should be greater than 0"), rest[2:]
    if rest:
        raise Fault(SYNTAX)
    return words[1:end_at], is_first, count
