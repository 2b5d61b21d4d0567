"""Keeps a transaction or an `update` from parting a record and its unknown fields.

A whole value that was read keeps these fields under any key. Any other object gets the fields that are stored in its
place. So a change is refused if a nested object that was read moves to other fields, or a copy of another key's does.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable
from typing import Any, Final

from quorumcache.driver.values.arguments import Key
from quorumcache.driver.values.envelope import present
from quorumcache.driver.values.records import Field, Place, StoredRecord, places_in
from quorumcache.driver.values.serializers import Serializer
from quorumcache.driver.values.typed import TypedSerializer
from quorumcache.errors import InvalidValue

_HOW_TO_DECLARE: Final = (
    "For each copy, first call t.set(key, original), with the same ttl. For a new record, first call t.delete(key)"
)
_HOW_TO_MOVE: Final = "Let the release that knows them make the change, or replace the value with a plain write"


class Origins:
    """The objects that one change has read. Only a type as the serializer has unknown fields."""

    def __init__(self, serializer: Serializer) -> None:
        self._typed = serializer if isinstance(serializer, TypedSerializer) else None
        #: By id: each value that was read, with its bytes.
        self._reads: dict[int, tuple[Any, bytes]] = {}
        #: By id: each object in these values, with their bytes and its place. A shared default has no bytes.
        #: This stays empty until some value may have unknown fields.
        self._origins: dict[int, tuple[Any, bytes | None, Place]] = {}
        self._records: dict[bytes, dict[Place, StoredRecord]] = {}
        #: The slots that were deleted, or set to a value that was read, and not read since. Copies may go there.
        self._declared: set[bytes] = set()
        #: For each other `set`: its key, the bytes before and after it, and the places of objects that were not read.
        self._copies: list[tuple[Key, bytes | None, bytes, list[Place]]] = []

    def note_get(self, slot: bytes, value: Any, stored: bytes) -> None:
        """Note that `value` was read from the bytes `stored`."""
        if self._typed is not None and (data := present(stored).data):
            self._declared.discard(slot)
            self._reads[id(value)] = value, data
            if self._origins:
                self._trace([(value, data)])
            elif not self._typed.writes_as(value, data):
                self._trace(self._reads.values())

    def source_of(self, value: Any, replaced: bytes | None) -> bytes | None:
        """Return the bytes whose unknown fields `value` keeps, if it takes the place of `replaced`."""
        return self._reads[id(value)][1] if id(value) in self._reads else replaced

    def note_set(self, key: Key, slot: bytes, value: Any, source: bytes | None, data: bytes) -> None:
        """Note that `value` and `source` have become `data`. Raises InvalidValue if a nested object has moved."""
        if self._typed is None or (not source and slot in self._declared):
            return
        is_read = id(value) in self._reads
        may_be_unexamined = source and not is_read  # `ttl` reads a key without `note_get`.
        if may_be_unexamined and not self._origins and not self._typed.writes_as(value, data):
            self._trace(self._reads.values())
        new_places = []
        for place, each in places_in(value) if self._origins else ():
            if id(each) not in self._origins:
                new_places.append(place)
                continue
            _, read_in, read_at = self._origins[id(each)]
            if read_in != source or read_at != place:
                before = self._records_in(read_in).get(read_at)
                if before and (after := self._records_in(data).get(place)) and after.unknown != before.unknown:
                    raise _refusal(key, "has a nested object from another place", _HOW_TO_MOVE)
        if new_places and slot not in self._declared:
            self._copies.append((key, source, data, new_places))
        if is_read:
            self._declared.add(slot)

    def note_delete(self, slot: bytes) -> None:
        """Note the deletion of a slot."""
        self._declared.add(slot)

    def check_copies(self, before: Collection[bytes | None], after: Collection[bytes | None]) -> None:
        """Raise InvalidValue if a copy may be from another key. These are the bytes of all slots of the transaction."""
        if not self._copies or len(after) < 2:
            return
        old, new = ([x for data in side for x in self._records_in(data).values()] for side in (before, after))
        changes = _Changes(old, new)
        for key, source, data, places in self._copies:
            own = {field for record in self._records_in(source).values() for field in record.fields}
            for copy in filter(None, map(self._records_in(data).get, places)):
                if not (copy.unknown or changes.lose_unknown_fields):
                    continue
                if not source:
                    raise _refusal(key, "may be a copy of one that the transaction removes", _HOW_TO_DECLARE)
                if field := changes.foreign_field(copy, own):
                    raise _refusal(key, f"has the field {field[0][:80]!r} of another key", _HOW_TO_DECLARE)

    def _trace(self, reads: Iterable[tuple[Any, bytes]]) -> None:
        for value, data in reads:
            for place, each in places_in(value):
                self._origins[id(each)] = each, None if id(each) in self._origins else data, place

    def _records_in(self, stored: bytes | None) -> dict[Place, StoredRecord]:
        if self._typed is None or not stored:
            return {}
        if stored not in self._records:
            self._records[stored] = self._typed.records_in(present(stored).data or b"")
        return self._records[stored]


class _Changes:
    """Compares the records before and after a transaction."""

    def __init__(self, old: list[StoredRecord], new: list[StoredRecord]) -> None:
        lost = Counter(each.unknown for each in old if each.unknown) - Counter(each.unknown for each in new)
        self.lose_unknown_fields = bool(lost)
        self._holders = {field: record for record in old for field in record.fields}
        #: A field -> the unknown fields of the records that it leaves.
        self._left: defaultdict[Field, set[bytes]] = defaultdict(set)
        for field, unknown in _pairs_in(old) - _pairs_in(new):
            self._left[field].add(unknown)

    def foreign_field(self, copy: StoredRecord, own: set[Field]) -> Field | None:
        """Return a field that `copy` takes from a record with other unknown fields. Its source has the fields `own`."""
        for field in sorted(each for each in copy.fields - own if each in self._holders):
            holder = self._holders[field]
            is_nearer = len(copy.fields & holder.fields) > len(copy.fields & own)
            is_clone = is_nearer and copy.unknown not in (b"", holder.unknown)
            has_moved = not self._left[field] <= {copy.unknown}
            if is_clone or has_moved:
                return field
        return None


def _pairs_in(records: Iterable[StoredRecord]) -> Counter[tuple[Field, bytes]]:
    return Counter((field, record.unknown) for record in records for field in record.fields)


def _refusal(key: Key, reason: str, advice: str) -> InvalidValue:
    return InvalidValue(
        f"nothing was written, because the value for {key[:80]!r} {reason}. That could lose or misplace fields that "
        f"this program's type lacks. {advice}"
    )
