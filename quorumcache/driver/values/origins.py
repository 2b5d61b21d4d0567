"""Keeps a transaction or an `update` from parting a record and its unknown fields.

A whole value that was read keeps these fields under any key. Any other object gets the fields that are stored in its
place. So a change is refused if a nested object moves to other fields, or if a copy comes from another place.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Any, Final, NamedTuple

from quorumcache.driver.values.arguments import Key
from quorumcache.driver.values.copies import Originals, ReadRecord
from quorumcache.driver.values.envelope import present
from quorumcache.driver.values.sameness import Place, places_in
from quorumcache.driver.values.serializers import Serializer
from quorumcache.driver.values.typed import TypedSerializer
from quorumcache.errors import InvalidValue

_HOW_TO_DECLARE: Final = (
    "Directly before this t.set, call t.set(key, original) with the value that you have changed or moved. "
    "Only a new record, which shall have no such fields, needs t.delete(key) instead"
)
_HOW_TO_MOVE: Final = "Let the release that knows them make the change, or replace the value with a plain write"


class _Read(NamedTuple):
    key: Key
    slot: bytes
    value: Any
    data: bytes


class Origins:
    """The objects that one change has read. Only a type as the serializer has unknown fields."""

    def __init__(self, serializer: Serializer) -> None:
        self._typed = serializer if isinstance(serializer, TypedSerializer) else None
        #: By the id of their values.
        self._reads: dict[int, _Read] = {}
        #: By id: each object in these values, with its read, its place and its parts as they were read.
        #: A shared default has no read. This stays empty until some value may have unknown fields.
        self._origins: dict[int, tuple[Any, _Read | None, Place, Mapping[Any, Any]]] = {}
        self._unknown: dict[bytes, dict[Place, bytes]] = {}
        #: The slots that were deleted, or set to a value that was read, and not read since. Copies may go there.
        self._declared: set[bytes] = set()
        #: By slot, for each other `set`: its key, its bytes, and those of its objects that were not read.
        self._copies: dict[bytes, list[tuple[Key, bytes, dict[Place, Any]]]] = {}

    def note_get(self, key: Key, slot: bytes, value: Any, stored: bytes) -> None:
        """Note that `value` was read from the bytes `stored`."""
        if self._typed is not None and (data := present(stored).data):
            self._declared.discard(slot)
            read = self._reads[id(value)] = _Read(key, slot, value, data)
            if self._origins:
                self._trace([read])
            elif not self._typed.writes_as(value, data):
                self._trace(self._reads.values())

    def source_of(self, value: Any, replaced: bytes | None) -> bytes | None:
        """Return the bytes whose unknown fields `value` keeps, if it takes the place of `replaced`."""
        return self._reads[id(value)].data if id(value) in self._reads else replaced

    def note_set(self, key: Key, slot: bytes, value: Any, source: bytes | None, data: bytes) -> None:
        """Note that `value` and `source` have become `data`. Raises InvalidValue if a nested object has moved."""
        if self._typed is None or (not source and slot in self._declared):
            return
        is_read = id(value) in self._reads
        may_be_unexamined = source and not is_read  # `ttl` reads a key without `note_get`.
        if may_be_unexamined and not self._origins and not self._typed.writes_as(value, data):
            self._trace(self._reads.values())
        copies = {}
        for place, each, _ in places_in(value) if self._origins else ():
            if id(each) not in self._origins:
                copies[place] = each
                continue
            _, read, read_at, _ = self._origins[id(each)]
            if read is not None and (read.data != source or read_at != place):
                before = self._unknown_in(read.data).get(read_at)
                if before is not None and self._unknown_in(data).get(place, before) != before:
                    raise _refusal(key, "has a nested object from another place", _HOW_TO_MOVE)
        if copies and slot not in self._declared:
            self._copies.setdefault(slot, []).append((key, data, copies))
        if is_read:
            self._declared.add(slot)

    def note_delete(self, slot: bytes) -> None:
        """Note the deletion of a slot."""
        self._declared.add(slot)
        self._copies.pop(slot, None)

    def check_copies(self, before: Collection[bytes | None], after: Collection[bytes | None]) -> None:
        """Raise InvalidValue if a moved copy would get other unknown fields, or its original's would vanish.

        The arguments have the bytes of all slots of the change.
        """
        if self._typed is None or not self._copies:
            return
        old, new = (Counter(x for data in side for x in self._unknown_in(data).values()) for side in (before, after))
        lost = old - new
        records = sorted(self._read_records(), key=lambda record: record.unknown not in lost)
        originals = Originals(records, self._typed.literals)
        for key, slot, place, copy, unknown, staying in self._copied_records():
            for original in originals.of(copy, slot, place):
                has_moved = original.slot != slot or original.place not in staying
                if has_moved and original.unknown != unknown and (unknown or original.unknown in lost):
                    if original.slot == slot:
                        raise _refusal(key, "has a copy of a nested object from another place", _HOW_TO_MOVE)
                    raise _refusal(key, f"looks like a copy from the key {original.key[:80]!r}", _HOW_TO_DECLARE)

    def _copied_records(self) -> Iterator[tuple[Key, bytes, Place, Any, bytes, set[Place]]]:
        """Yield each record that was set and not read: its key, slot, place and object, and its new unknown fields.

        The last item has the places of its value at which a record that was read still stands.
        """
        for slot, sets in self._copies.items():
            for key, data, copies in sets:
                staying = self._unknown_in(data).keys() - copies.keys()
                for place, unknown in self._unknown_in(data).items():
                    if place in copies:
                        yield key, slot, place, copies[place], unknown, staying

    def _trace(self, reads: Iterable[_Read]) -> None:
        for read in reads:
            for place, each, parts in places_in(read.value):
                own_read = None if id(each) in self._origins else read
                self._origins[id(each)] = each, own_read, place, dict(parts) if parts is each else parts

    def _read_records(self) -> Iterator[ReadRecord]:
        for _, read, place, parts in self._origins.values():
            if read is not None and (unknown := self._unknown_in(read.data).get(place)) is not None:
                yield ReadRecord(read.key, read.slot, place, parts, unknown)

    def _unknown_in(self, stored: bytes | None) -> dict[Place, bytes]:
        if self._typed is None or not stored:
            return {}
        if stored not in self._unknown:
            self._unknown[stored] = self._typed.unknown_by_place(present(stored).data or b"")
        return self._unknown[stored]


def _refusal(key: Key, reason: str, advice: str) -> InvalidValue:
    return InvalidValue(
        f"nothing was written, because the value for {key[:80]!r} {reason}. That could lose or misplace fields that "
        f"this program's type lacks. {advice}"
    )
