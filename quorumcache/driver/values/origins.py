"""Keeps a transaction or an `update` from parting a record and its unknown fields.

A whole value that was read keeps these fields under any key. Any other object gets the fields that are stored in its
place. So a change is refused if a nested object moves to other fields, or if a copy seems to come from another key.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping
from typing import Any, Final

from quorumcache.driver.values.arguments import Key
from quorumcache.driver.values.envelope import present
from quorumcache.driver.values.records import Field, StoredRecord
from quorumcache.driver.values.sameness import Place, places_in
from quorumcache.driver.values.serializers import Serializer
from quorumcache.driver.values.typed import TypedSerializer
from quorumcache.errors import InvalidValue

#: For each field, a copy is compared with so many records that have it, changed ones first. That keeps the cost linear.
HOLDERS_MAX: Final = 64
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
        #: For each other `set`: its key and slot, the bytes before and after it, and the places of new objects.
        self._copies: list[tuple[Key, bytes, bytes | None, bytes, list[Place]]] = []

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
        for place, each in places_in(value).items() if self._origins else ():
            if id(each) not in self._origins:
                new_places.append(place)
                continue
            _, read_in, read_at = self._origins[id(each)]
            if read_in != source or read_at != place:
                before = self._records_in(read_in).get(read_at)
                if before and (after := self._records_in(data).get(place)) and after.unknown != before.unknown:
                    raise _refusal(key, "has a nested object from another place", _HOW_TO_MOVE)
        if new_places and slot not in self._declared:
            self._copies.append((key, slot, source, data, new_places))
        if is_read:
            self._declared.add(slot)

    def note_delete(self, slot: bytes) -> None:
        """Note the deletion of a slot."""
        self._declared.add(slot)

    def check_copies(self, before: Mapping[bytes, bytes | None], after: Collection[bytes | None]) -> None:
        """Raise InvalidValue if a copy is more like a record of another key than like the one that it replaces.

        `before` and `after` have the bytes of all slots of the transaction.
        """
        if not self._copies or len(after) < 2:
            return
        others = _OldRecords(
            [(slot, record) for slot, data in before.items() for record in self._records_in(data).values()],
            [record for data in after for record in self._records_in(data).values()],
        )
        for key, slot, source, data, places in self._copies:
            old, new = self._records_in(source), self._records_in(data)
            for place in filter(new.__contains__, places):
                if field := others.foreign_field(slot, new[place], old[place].fields if place in old else frozenset()):
                    raise _refusal(key, f"looks like a copy from another key (field {field[:80]!r})", _HOW_TO_DECLARE)

    def _trace(self, reads: Iterable[tuple[Any, bytes]]) -> None:
        for value, data in reads:
            for place, each in places_in(value).items():
                self._origins[id(each)] = each, None if id(each) in self._origins else data, place

    def _records_in(self, stored: bytes | None) -> dict[Place, StoredRecord]:
        if self._typed is None or not stored:
            return {}
        if stored not in self._records:
            self._records[stored] = self._typed.records_in(present(stored).data or b"")
        return self._records[stored]


class _OldRecords:
    """The records that a transaction has read, with their slots. `new` has those that it leaves behind."""

    def __init__(self, old: list[tuple[bytes, StoredRecord]], new: list[StoredRecord]) -> None:
        self._lost = Counter(record.unknown for _, record in old) - Counter(record.unknown for record in new)
        self._holders: defaultdict[Field, list[tuple[bytes, StoredRecord]]] = defaultdict(list)
        unchanged = set(new)
        for slot, record in sorted(old, key=lambda each: each[1] in unchanged):
            for field in record.fields:
                self._holders[field].append((slot, record))

    def foreign_field(self, slot: bytes, copy: StoredRecord, replaced: frozenset[Field]) -> str | None:
        """Return the name of a field that `copy` has from a likelier original, whose unknown fields would suffer."""
        kept_count = len(copy.fields & replaced)
        for field in sorted(copy.fields - replaced):
            for other_slot, other in self._holders[field][:HOLDERS_MAX]:
                would_suffer = copy.unknown != other.unknown and (copy.unknown or other.unknown in self._lost)
                if other_slot != slot and would_suffer and len(copy.fields & other.fields) > kept_count:
                    return field[0]
        return None


def _refusal(key: Key, reason: str, advice: str) -> InvalidValue:
    return InvalidValue(
        f"nothing was written, because the value for {key[:80]!r} {reason}. That could lose or misplace fields that "
        f"this program's type lacks. {advice}"
    )
