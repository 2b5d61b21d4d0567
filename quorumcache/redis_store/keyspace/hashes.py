"""A hash: its fields, their order, and their expiry times."""

from collections.abc import Iterable
from typing import Annotated, Final

import msgspec

from quorumcache.core.model import TIME_US_MAX
from quorumcache.redis_store.keyspace.keys import Keys, Value
from quorumcache.redis_store.keyspace.trees import store
from quorumcache.redis_store.structures.tree import PagedMap, Section, decoded
from quorumcache.redis_store.whole_values import HASH

_TIME_BYTES: Final = 8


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
        #: Whether all fields are in memory, so that a scan gains nothing by returning only some.
        self.is_loaded = value.items is not None
        self._added = 0
        for name, content in (value.items or {}).items():
            self.set(name, content, value.expiries_ms.get(name, 0))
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

    def expiries_ms(self) -> dict[bytes, int]:
        """Return the expiry time of each field that has one."""
        return {each[_TIME_BYTES:]: int.from_bytes(each[:_TIME_BYTES]) for each, _ in self._deadlines.items()}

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
        """Save the changes."""
        self.note_end()
        store(self._keys, self._value, self.tree, event)

    def note_end(self) -> None:
        """Let the key expire with its last field, if all fields expire."""
        count = self.tree.rank(b"f")
        last = self._deadlines.items(count - 1) if count and 2 * count == len(self.tree) else []
        self._value.ends_at_us = min(1000 * int.from_bytes(last[0][0][:_TIME_BYTES]), TIME_US_MAX) if last else 0

    def _drop_deadline(self, name: bytes, field: Field | None) -> None:
        if field and field.expires_at_ms:
            self._deadlines.pop(field.expires_at_ms.to_bytes(_TIME_BYTES) + name)


def open_hash(keys: Keys, key: bytes, names: Iterable[bytes] = ()) -> Hash:
    """Return the hash under `key`, or an empty one. Load the pages of the fields in `names` together."""
    found = Hash(keys, keys.open(key, HASH))
    found.fields.prefetch(names)
    return found


def in_order(items: list[tuple[bytes, bytes]]) -> dict[bytes, bytes]:
    """Return the values of stored fields by their names, in the order in which the fields were added."""
    fields = [(name, decoded(_FIELD_DECODER, stored)) for name, stored in items]
    return {name: field.value for name, field in sorted(fields, key=lambda item: item[1].order)}
