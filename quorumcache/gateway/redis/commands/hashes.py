"""Hash commands, and those for the time to live of single fields."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from quorumcache.gateway.redis.commands.generic import CONDITIONS, expiry_reply, may_expire
from quorumcache.gateway.redis.commands.picking import cursor_of, random_positions, scan_items, scan_options
from quorumcache.gateway.redis.commands.strings import as_float, checked_sum, float_words, pairs_of
from quorumcache.gateway.redis.execution.table import ONE_KEY, CommandCall, atomic
from quorumcache.gateway.redis.protocol.encoding import OK, Pairs
from quorumcache.gateway.redis.protocol.numbers import (
    DEADLINES,
    at_least,
    integer,
    negatable,
)
from quorumcache.redis_store.errors import SYNTAX, ErrorReply
from quorumcache.redis_store.keyspace.hashes import in_order, open_hash
from quorumcache.redis_store.keyspace.items import read_items
from quorumcache.redis_store.keyspace.keys import Keys
from quorumcache.redis_store.whole_values import HASH

_hash: Final = partial(atomic, keys=ONE_KEY, group="hash")

_NO_FIELD, _NO_EXPIRY, _REFUSED, _DONE, _DELETED = -2, -1, 0, 1, 2
#: Redis's limit.
_TIME_MS_MAX: Final = (1 << 46) - 1


def field_of(keys: Keys, key: bytes, name: bytes) -> bytes | None:
    """Return the value of a field, or None."""
    return read_items(keys, key, HASH).values([name])[0]


def _all(call: CommandCall, keys: Keys) -> dict[bytes, bytes]:
    return read_items(keys, call.arguments[1], HASH).all()


@_hash("hset", -4, "write denyoom fast", summary="Sets the values of fields.")
@_hash("hmset", -4, "write denyoom fast", summary="Sets the values of fields.")
def hset(call: CommandCall, keys: Keys) -> object:
    items = dict(pairs_of(call, 2))
    found = open_hash(keys, call.arguments[1], items)
    added = sum(found.set(name, value) for name, value in items.items())
    found.store("hset")
    return added if call.command.name == "hset" else OK


@_hash("hsetnx", 4, "write denyoom fast", summary="Sets a field that does not exist.")
def hsetnx(call: CommandCall, keys: Keys) -> object:
    _, key, name, value = call.arguments
    found = open_hash(keys, key)
    if is_new := found.set(name, value):
        found.store("hset")
    return int(is_new)


@_hash("hincrby", 4, "write denyoom fast", summary="Increments the integer value of a field.")
def hincrby(call: CommandCall, keys: Keys) -> object:
    by = integer(call.arguments[3])
    return int(
        _change(call, keys, lambda old: b"%d" % checked_sum(integer(old, "ERR hash value is not an integer"), by))
    )


@_hash("hincrbyfloat", 4, "write denyoom fast", summary="Increments a field's decimal value.")
def hincrbyfloat(call: CommandCall, keys: Keys) -> object:
    by = as_float(call.arguments[3], if_infinite="ERR value is NaN or Infinity")
    return _change(call, keys, lambda old: float_words(as_float(old, "ERR hash value is not a float"), by))


def _change(call: CommandCall, keys: Keys, add: Callable[[bytes], bytes]) -> bytes:
    found = open_hash(keys, call.arguments[1])
    name = call.arguments[2]
    old = found.field(name)
    total = add(old.value if old else b"0")
    found.set(name, total, old.expires_at_ms if old else 0)
    found.store(call.command.name)
    return total


@_hash("hdel", -3, "write fast", summary="Removes fields.")
def hdel(call: CommandCall, keys: Keys) -> object:
    _, key, *names = call.arguments
    found = open_hash(keys, key, names)
    if removed := sum(map(found.delete, names)):
        found.store("hdel")
    return removed


@_hash("hget", 3, "readonly fast", summary="Returns the value of a field.")
def hget(call: CommandCall, keys: Keys) -> object:
    return field_of(keys, *call.arguments[1:])


@_hash("hmget", -3, "readonly fast", summary="Returns the values of fields.")
def hmget(call: CommandCall, keys: Keys) -> object:
    _, key, *names = call.arguments
    return read_items(keys, key, HASH).values(names)


@_hash("hexists", 3, "readonly fast", summary="Tells whether a field exists.")
def hexists(call: CommandCall, keys: Keys) -> object:
    return int(field_of(keys, *call.arguments[1:]) is not None)


@_hash("hstrlen", 3, "readonly fast", summary="Returns the length of a field's value.")
def hstrlen(call: CommandCall, keys: Keys) -> object:
    return len(field_of(keys, *call.arguments[1:]) or b"")


@_hash("hlen", 2, "readonly fast", summary="Returns the number of fields.")
def hlen(call: CommandCall, keys: Keys) -> object:
    return len(read_items(keys, call.arguments[1], HASH))


@_hash("hgetall", 2, "readonly", summary="Returns all fields and values.")
def hgetall(call: CommandCall, keys: Keys) -> object:
    return _all(call, keys)


@_hash("hkeys", 2, "readonly", summary="Returns all fields.")
def hkeys(call: CommandCall, keys: Keys) -> object:
    return list(_all(call, keys))


@_hash("hvals", 2, "readonly", summary="Returns all values.")
def hvals(call: CommandCall, keys: Keys) -> object:
    return list(_all(call, keys).values())


def random_count(options: list[bytes]) -> int:
    """Parse the options of HRANDFIELD, and return how many fields they ask for."""
    count = negatable(options[0]) if options else 1
    if [option.upper() for option in options[1:]] not in ([], [b"WITHVALUES"]):
        raise ErrorReply(SYNTAX)
    return count


def random_reply(options: list[bytes], items: Sequence[tuple[bytes, bytes | None]]) -> object:
    """Return the reply of HRANDFIELD for the fields that were picked."""
    if not options:
        return items[0][0] if items else None
    return Pairs(items) if len(options) > 1 else [name for name, _ in items]


@_hash("hrandfield", -2, "readonly", summary="Returns random fields.")
def hrandfield(call: CommandCall, keys: Keys) -> object:
    _, key, *options = call.arguments
    count = random_count(options)
    fields = open_hash(keys, key).fields
    picked = fields.items_at(random_positions(keys.random, len(fields), count))
    values = in_order(list(set(picked)))
    return random_reply(options, [(name, values[name]) for name, _ in picked])


@_hash("hscan", -3, "readonly", summary="Lists fields and values page by page.")
def hscan(call: CommandCall, keys: Keys) -> object:
    cursor_of(call.arguments[2])
    found = open_hash(keys, call.arguments[1])
    if not found.tree:
        return [b"0", []]
    options = scan_options(call.arguments[3:], b"NOVALUES")
    cursor, items = scan_items(call, found.fields, options, at_once=found.is_loaded)
    return [cursor, [word for item in in_order(items).items() for word in item[: 1 + options.has_values]]]


def _names(words: list[bytes], bad_count: str = "ERR Number of fields must be a positive integer") -> list[bytes]:
    """Parse `FIELDS count name...`."""
    if words[0].upper() != b"FIELDS":
        raise ErrorReply("ERR Mandatory argument FIELDS is missing or not at the right position")
    if at_least(1, words[1], bad_count) != len(words) - 2:
        raise ErrorReply("ERR The `numfields` parameter must match the number of arguments")
    return words[2:]


@_hash("hexpire", -6, "write denyoom fast", summary="Sets the time to live of fields in seconds.")
@_hash("hpexpire", -6, "write denyoom fast", summary="Sets the time to live of fields in milliseconds.")
@_hash("hexpireat", -6, "write denyoom fast", summary="Sets when fields expire, in seconds.")
@_hash("hpexpireat", -6, "write denyoom fast", summary="Sets when fields expire, in milliseconds.")
def hexpire(call: CommandCall, keys: Keys) -> object:
    _, key, word, *words = call.arguments
    found, (unit_ms, is_absolute) = open_hash(keys, key), DEADLINES[call.command.name[1:]]
    if integer(word) < 0:
        raise ErrorReply("ERR invalid expire time, must be >= 0")
    at_ms = integer(word) * unit_ms + (0 if is_absolute else keys.now_ms)
    if at_ms > _TIME_MS_MAX:
        raise ErrorReply(f"ERR invalid expire time in '{call.command.name}' command")
    conditions = {words.pop(0).upper()} if words[0].upper() in CONDITIONS else set()
    names = _names(words, "ERR Parameter `numFields` should be greater than 0")
    replies = []
    found.fields.prefetch(names)
    for name in names:
        field = found.field(name)
        if field is None or not may_expire(conditions, field.expires_at_ms, at_ms):
            replies.append(_NO_FIELD if field is None else _REFUSED)
        elif at_ms <= keys.now_ms:
            found.delete(name)
            replies.append(_DELETED)
        else:
            found.set(name, field.value, at_ms)
            replies.append(_DONE)
    if max(replies) >= _DONE:
        found.store("hexpire" if _DONE in replies else "hdel")
    return replies


@_hash("httl", -5, "readonly fast", summary="Returns the time to live of fields in seconds.")
@_hash("hpttl", -5, "readonly fast", summary="Returns the time to live of fields in milliseconds.")
@_hash("hexpiretime", -5, "readonly fast", summary="Returns when fields expire, in seconds.")
@_hash("hpexpiretime", -5, "readonly fast", summary="Returns when fields expire, in milliseconds.")
def httl(call: CommandCall, keys: Keys) -> object:
    found = open_hash(keys, call.arguments[1], call.arguments[4:])
    return [
        expiry_reply(call.command.name[1:], field.expires_at_ms, keys.now_ms, 999) if field else _NO_FIELD
        for field in map(found.field, _names(call.arguments[2:]))
    ]


@_hash("hpersist", -5, "write fast", summary="Removes the expiry time of fields.")
def hpersist(call: CommandCall, keys: Keys) -> object:
    found = open_hash(keys, call.arguments[1], call.arguments[4:])
    replies = []
    for name in _names(call.arguments[2:]):
        field = found.field(name)
        replies.append(_NO_FIELD if field is None else _DONE if field.expires_at_ms else _NO_EXPIRY)
        if field and field.expires_at_ms:
            found.set(name, field.value)
    if _DONE in replies:
        found.store("hpersist")
    return replies
