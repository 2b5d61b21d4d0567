"""Commands for keys of any type: DEL, EXISTS, TYPE, and those about expiry."""

from functools import partial
from typing import Final

from quorumcache.gateway.redis.execution.table import ALL_KEYS, ONE_KEY, CommandCall, atomic
from quorumcache.gateway.redis.protocol.numbers import (
    deadline_ms,
)
from quorumcache.redis_store.errors import ErrorReply, shown
from quorumcache.redis_store.keyspace.keys import Keys

CONDITIONS: Final = (b"NX", b"XX", b"GT", b"LT")
_generic: Final = partial(atomic, group="generic")


def conditions_of(words: list[bytes]) -> set[bytes]:
    """Parse the options of EXPIRE."""
    for word in words:
        if word.upper() not in CONDITIONS:
            raise ErrorReply(f"ERR Unsupported option {shown(word)}")
    conditions = {word.upper() for word in words}
    if b"NX" in conditions and len(conditions) > 1:
        raise ErrorReply("ERR NX and XX, GT or LT options at the same time are not compatible")
    if {b"GT", b"LT"} <= conditions:
        raise ErrorReply("ERR GT and LT options at the same time are not compatible")
    return conditions


def may_expire(conditions: set[bytes], before_ms: int, at_ms: int) -> bool:
    """Return whether `conditions` allow the expiry time `at_ms` in place of `before_ms`, which is 0 for never."""
    if not before_ms:
        return conditions.isdisjoint((b"XX", b"GT"))
    holds = {b"NX": False, b"XX": True, b"GT": at_ms > before_ms, b"LT": at_ms < before_ms}
    return all(holds[condition] for condition in conditions)


def expiry_reply(name: str, at_ms: int, now_ms: int, rounding_ms: int = 500) -> int:
    """Return the reply of TTL, PTTL, EXPIRETIME or PEXPIRETIME for an existing key. `at_ms` is 0 for never."""
    if not at_ms:
        return -1
    time_ms = max(0, at_ms - now_ms) if name.endswith("ttl") else at_ms
    return time_ms if name.startswith("p") else (time_ms + rounding_ms) // 1000


@_generic("del", -2, "write divisible counts_keys", ALL_KEYS, summary="Deletes keys.")
@_generic("unlink", -2, "write fast divisible counts_keys", ALL_KEYS, summary="Deletes keys: the same as DEL here.")
def del_(call: CommandCall, keys: Keys) -> object:
    found = [key for key in dict.fromkeys(call.arguments[1:]) if keys.invalidate(key)]
    for key in found:
        keys.notify("del", key)
    return len(found)


@_generic("exists", -2, "readonly fast divisible counts_keys", ALL_KEYS, summary="Counts the keys that exist.")
@_generic(
    "touch",
    -2,
    "readonly fast divisible counts_keys",
    ALL_KEYS,
    summary="Counts the keys that exist, and marks them as used.",
)
def exists(call: CommandCall, keys: Keys) -> object:
    return sum(keys.kind(key) is not None for key in call.arguments[1:])


@_generic("type", 2, "readonly fast", ONE_KEY, summary="Returns the type of a key.")
def type_(call: CommandCall, keys: Keys) -> object:
    return keys.kind(call.arguments[1]) or "none"


@_generic("ttl", 2, "readonly fast", ONE_KEY, summary="Returns a key's time to live in seconds.")
@_generic("pttl", 2, "readonly fast", ONE_KEY, summary="Returns a key's time to live in milliseconds.")
@_generic("expiretime", 2, "readonly fast", ONE_KEY, summary="Returns when a key expires, in seconds.")
@_generic("pexpiretime", 2, "readonly fast", ONE_KEY, summary="Returns when a key expires, in milliseconds.")
def ttl(call: CommandCall, keys: Keys) -> object:
    key = call.arguments[1]
    return expiry_reply(call.command.name, keys.expires_at_us(key) // 1000, keys.now_ms) if keys.kind(key) else -2


@_generic("expire", -3, "write fast", ONE_KEY, summary="Sets a key's time to live in seconds.")
@_generic("pexpire", -3, "write fast", ONE_KEY, summary="Sets a key's time to live in milliseconds.")
@_generic("expireat", -3, "write fast", ONE_KEY, summary="Sets when a key expires, in seconds.")
@_generic("pexpireat", -3, "write fast", ONE_KEY, summary="Sets when a key expires, in milliseconds.")
def expire(call: CommandCall, keys: Keys) -> object:
    _, key, word, *options = call.arguments
    conditions = conditions_of(options)
    at_ms = deadline_ms(call.command.name, word, keys.now_ms)
    if conditions:
        keys.need_root(key, f"{call.command.name.upper()} of a hash or set with a condition")
    if not keys.kind(key) or not may_expire(conditions, keys.expires_at_us(key) // 1000, at_ms):
        return 0
    keys.expire(key, at_ms)
    keys.notify("expire" if at_ms > keys.now_ms else "del", key)
    return 1


@_generic("persist", 2, "write fast", ONE_KEY, summary="Removes a key's expiry time.")
def persist(call: CommandCall, keys: Keys) -> object:
    key = call.arguments[1]
    if not keys.expires_at_us(key):
        return 0
    keys.expire(key, None)
    keys.notify("persist", key)
    return 1
