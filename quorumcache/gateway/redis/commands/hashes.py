"""Hash commands. field_expiry.py has those for the time to live of fields."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Annotated, Final

import msgspec

from quorumcache.core.model import TIME_US_MAX
from quorumcache.gateway.redis.commands.counters import as_float, checked_sum, float_words
from quorumcache.gateway.redis.commands.paged import store
from quorumcache.gateway.redis.commands.picking import cursor_of, random_positions, scan_items, scan_options
from quorumcache.gateway.redis.commands.strings import pairs_of
from quorumcache.gateway.redis.execution.table import (
    ONE_KEY,
    Call,
    atomic,
)
from quorumcache.gateway.redis.keyspace.keys import Keys, Value
from quorumcache.gateway.redis.protocol.encoding import OK, Pairs
from quorumcache.gateway.redis.protocol.errors import (
    SYNTAX,
    Fault,
)
from quorumcache.gateway.redis.protocol.numbers import (
    integer,
    negatable,
)
from quorumcache.gateway.redis.structures.section import Section
from quorumcache.gateway.redis.structures.tree import PagedMap, decoded
from quorumcache.gateway.redis.whole_values import HASH

_TIME_BYTES: Final = 8
_hash: Final = partial(atomic, keys=ONE_KEY, group="hash")


class Field(msgspec.Struct, array_like=True):
    """A stored field."""

    value: bytes
    #: Sorts the fields in replies by when they were added: `Head.revision` at that time, then a counter.
    order: tuple[int, int]
    #: 0 for never.
    expires_at_ms: Annotated[int, msgspec.Meta(ge=0, le=TIME_US_MAX // 1000)] = 0


_FIELD_DECODER: Final = msgspec.msgpack.Decoder(Field)


class Hash:
    """A hash without its expired fields. Its tree has the fields by name, and their expiry times in order."""

    def __init__(self, keys: Keys, value: Value) -> None:
        self._keys = keys
        self._value = value
        self.tree = PagedMap(value.pages, value.body)
        self.fields = Section(self.tree, b"f")
        self._deadlines = Section(self.tree, b"d")
        self._added = 0
        for name, content in (value.items or {}).items():
            self.set(name, content)
        if self.tree.rank(b"f"):  # Some fields have an expiry time.
            self._expire_fields()

    def _expire_fields(self) -> None:
        """Delete the expired fields, and note when the next one expires."""
        expired = self._deadlines.rank((self._keys.now_ms + 1).to_bytes(_TIME_BYTES))
        deadlines = [deadline for deadline, _ in self._deadlines.items(0, expired + 1)]
        if len(deadlines) > expired:
            self._keys.view.changes_at_ms[self._value.key] = int.from_bytes(deadlines.pop()[:_TIME_BYTES])
        names = [deadline[_TIME_BYTES:] for deadline in deadlines]
        self.fields.prefetch(names)
        for name in names:
            self.delete(name)

    def field(self, name: bytes) -> Field | None:
        """Return a field, or None."""
        stored = self.fields.get(name)
        return None if stored is None else decoded(_FIELD_DECODER, stored)

    def get(self, name: bytes) -> bytes | None:
        """Return the value of a field, or None."""
        return field.value if (field := self.field(name)) else None

    def set(self, name: bytes, value: bytes, expires_at_ms: int = 0) -> bool:
        """Set a field and its expiry time. Return whether the field is new."""
        old = self.field(name)
        self._added += 1
        order = old.order if old else (self._value.pages.head.revision, self._added)
        self.fields.put(name, msgspec.msgpack.encode(Field(value, order, expires_at_ms)))
        self._drop_deadline(name, old)
        if expires_at_ms:
            self._deadlines.put(expires_at_ms.to_bytes(_TIME_BYTES) + name)
        return old is None

    def delete(self, name: bytes) -> bool:
        """Delete a field. Return whether it existed."""
        self._drop_deadline(name, self.field(name))
        return self.fields.pop(name) is not None

    def store(self, event: str) -> None:
        """Save the changes. If all fields expire, the key expires with the last one."""
        count = self.tree.rank(b"f")
        last = self._deadlines.items(count - 1) if count and 2 * count == len(self.tree) else []
        self._value.ends_at_us = min(1000 * int.from_bytes(last[0][0][:_TIME_BYTES]), TIME_US_MAX) if last else 0
        store(self._keys, self._value, self.tree, event)

    def _drop_deadline(self, name: bytes, field: Field | None) -> None:
        if field and field.expires_at_ms:
            self._deadlines.pop(field.expires_at_ms.to_bytes(_TIME_BYTES) + name)


def open_hash(keys: Keys, key: bytes, names: Iterable[bytes] = ()) -> Hash:
    """Return the hash under `key`, or an empty one. Load the pages of the fields in `names` together."""
    found = Hash(keys, keys.open(key, HASH))
    found.fields.prefetch(names)
    return found


def field_of(keys: Keys, key: bytes, name: bytes) -> bytes | None:
    """Return the value of a field, or None."""
    return open_hash(keys, key).get(name)


def _in_order(items: list[tuple[bytes, bytes]]) -> dict[bytes, bytes]:
    fields = [(name, decoded(_FIELD_DECODER, stored)) for name, stored in items]
    return {name: field.value for name, field in sorted(fields, key=lambda item: item[1].order)}


def _all(call: Call, keys: Keys) -> dict[bytes, bytes]:
    return _in_order(open_hash(keys, call.arguments[1]).fields.items())


@_hash("hset", -4, "write denyoom fast", summary="Sets the values of fields.")
@_hash("hmset", -4, "write denyoom fast", summary="Sets the values of fields.")
def hset(call: Call, keys: Keys) -> object:
    items = dict(pairs_of(call, 2))
    found = open_hash(keys, call.arguments[1], items)
    added = sum(found.set(name, value) for name, value in items.items())
    found.store("hset")
    return added if call.command.name == "hset" else OK


@_hash("hsetnx", 4, "write denyoom fast", summary="Sets a field that does not exist.")
def hsetnx(call: Call, keys: Keys) -> object:
    _, key, name, value = call.arguments
    found = open_hash(keys, key)
    if is_new := found.set(name, value):
        found.store("hset")
    return int(is_new)


@_hash("hincrby", 4, "write denyoom fast", summary="Increments the integer value of a field.")
def hincrby(call: Call, keys: Keys) -> object:
    by = integer(call.arguments[3])
    return int(
        _change(call, keys, lambda old: b"%d" % checked_sum(integer(old, "ERR hash value is not an integer"), by))
    )


@_hash("hincrbyfloat", 4, "write denyoom fast", summary="Increments a field's decimal value.")
def hincrbyfloat(call: Call, keys: Keys) -> object:
    by = as_float(call.arguments[3], if_infinite="ERR value is NaN or Infinity")
    return _change(call, keys, lambda old: float_words(as_float(old, "ERR hash value is not a float"), by))


def _change(call: Call, keys: Keys, add: Callable[[bytes], bytes]) -> bytes:
    found, name = open_hash(keys, call.arguments[1]), call.arguments[2]
    old = found.field(name)
    total = add(old.value if old else b"0")
    found.set(name, total, old.expires_at_ms if old else 0)
    found.store(call.command.name)
    return total


@_hash("hdel", -3, "write fast", summary="Removes fields.")
def hdel(call: Call, keys: Keys) -> object:
    _, key, *names = call.arguments
    found = open_hash(keys, key, names)
    if removed := sum(map(found.delete, names)):
        found.store("hdel")
    return removed


@_hash("hget", 3, "readonly fast", summary="Returns the value of a field.")
def hget(call: Call, keys: Keys) -> object:
    return field_of(keys, *call.arguments[1:])


@_hash("hmget", -3, "readonly fast", summary="Returns the values of fields.")
def hmget(call: Call, keys: Keys) -> object:
    _, key, *names = call.arguments
    found = open_hash(keys, key, names)
    values = {name: found.get(name) for name in set(names)}
    return [values[name] for name in names]


@_hash("hexists", 3, "readonly fast", summary="Tells whether a field exists.")
def hexists(call: Call, keys: Keys) -> object:
    return int(field_of(keys, *call.arguments[1:]) is not None)


@_hash("hstrlen", 3, "readonly fast", summary="Returns the length of a field's value.")
def hstrlen(call: Call, keys: Keys) -> object:
    return len(field_of(keys, *call.arguments[1:]) or b"")


@_hash("hlen", 2, "readonly fast", summary="Returns the number of fields.")
def hlen(call: Call, keys: Keys) -> object:
    return len(open_hash(keys, call.arguments[1]).fields)


@_hash("hgetall", 2, "readonly", summary="Returns all fields and values.")
def hgetall(call: Call, keys: Keys) -> object:
    return _all(call, keys)


@_hash("hkeys", 2, "readonly", summary="Returns all fields.")
def hkeys(call: Call, keys: Keys) -> object:
    return list(_all(call, keys))


@_hash("hvals", 2, "readonly", summary="Returns all values.")
def hvals(call: Call, keys: Keys) -> object:
    return list(_all(call, keys).values())


def random_count(options: list[bytes]) -> int:
    """Parse the options of HRANDFIELD, and return how many fields they ask for."""
    count = negatable(options[0]) if options else 1
    if [option.upper() for option in options[1:]] not in ([], [b"WITHVALUES"]):
        raise Fault(SYNTAX)
    return count


def random_reply(options: list[bytes], items: Sequence[tuple[bytes, bytes | None]]) -> object:
    """Return the reply of HRANDFIELD for the fields that were picked."""
    if not options:
        return items[0][0] if items else None
    return Pairs(items) if len(options) > 1 else [name for name, _ in items]


@_hash("hrandfield", -2, "readonly", summary="Returns random fields.")
def hrandfield(call: Call, keys: Keys) -> object:
    _, key, *options = call.arguments
    count, fields = random_count(options), open_hash(keys, key).fields
    picked = fields.items_at(random_positions(keys.random, len(fields), count))
    values = _in_order(list(set(picked)))
    return random_reply(options, [(name, values[name]) for name, _ in picked])


@_hash("hscan", -3, "readonly", summary="Lists fields and values page by page.")
def hscan(call: Call, keys: Keys) -> object:
    cursor_of(call.arguments[2])
    found = open_hash(keys, call.arguments[1])
    if not found.tree:
        return [b"0", []]
    options = scan_options(call.arguments[3:], b"NOVALUES")
    cursor, items = scan_items(call, found.fields, options)
    return [cursor, [word for item in _in_order(items).items() for word in item[: 1 + options.has_values]]]
