"""The arguments that the commands for lists, sets and sorted sets share."""

from collections.abc import Callable, Sequence
from typing import Final

from quorumcache.gateway.redis.execution.table import CommandCall
from quorumcache.gateway.redis.protocol.encoding import NULL_ARRAY
from quorumcache.gateway.redis.protocol.numbers import at_least, double
from quorumcache.gateway.redis.protocol.words import Words
from quorumcache.redis_store.errors import SYNTAX, ErrorReply
from quorumcache.redis_store.keyspace.keys import Blocked, Keys

TWO_KEYS: Final = (1, 2, 1)
KEYS_BEFORE_TIMEOUT: Final = (1, -2, 1)


def timeout_s(word: bytes, keys: Keys) -> float:
    """Return the timeout of a blocking pop."""
    return checked_timeout_s(double(word, "ERR timeout is not a float or out of range") * 1000, keys)


def checked_timeout_s(timeout_ms: float, keys: Keys) -> float:
    """Return a timeout in seconds, or raise Redis's error for it."""
    if timeout_ms < 0:
        raise ErrorReply("ERR timeout is negative")
    if timeout_ms + keys.now_ms >= 1 << 63:
        raise ErrorReply("ERR timeout is out of range")
    return timeout_ms / 1000


def is_first_of(word: bytes, choices: tuple[bytes, bytes]) -> bool:
    """Return whether `word` is the first of two options, such as LEFT and RIGHT. It has to be one of them."""
    if word.upper() not in choices:
        raise ErrorReply(SYNTAX)
    return word.upper() == choices[0]


def pop_from_any(
    call: CommandCall, keys: Keys, ends: tuple[bytes, bytes], pop: Callable[[Keys, bytes, bool, int], Sequence[object]]
) -> object:
    """Run LMPOP, ZMPOP or their blocking forms: `[timeout] numkeys key... end [COUNT count]`.

    `ends` has the two words that are allowed for `end`, such as LEFT and RIGHT. The function is called as
    `pop(keys, key, is_first, count)`, and `is_first` is True if the client chose `ends[0]`.
    """
    words = Words(call.arguments[1:])
    timeout = words.take() if "blocking" in call.command.flags else None
    names = [words.take() for _ in range(at_least(1, words.take(), "ERR numkeys should be greater than 0"))]
    is_first = is_first_of(words.take(), ends)
    count = at_least(1, words.take(), "ERR count should be greater than 0") if words.accept(b"COUNT", 1) else 1
    words.end()
    wait_s = None if timeout is None else timeout_s(timeout, keys)
    for key in names:
        if popped := pop(keys, key, is_first, count):
            return [key, popped]
    if wait_s is None:
        return NULL_ARRAY
    raise Blocked(names, wait_s, NULL_ARRAY)
