"""Keeps a transaction from giving one record the unknown fields of another, or from dropping them in a move.

An object that `get` has returned keeps its fields under any key. All other objects take the fields that are stored in
their place. So a value is refused if it holds an object that was read under another key, or seems to be a copy of one.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from functools import cached_property
from typing import Any, Final, NamedTuple

from quorumcache.core.model import slot_parts
from quorumcache.driver.values.envelope import present
from quorumcache.driver.values.sameness import records_in
from quorumcache.driver.values.serializers import Serializer
from quorumcache.driver.values.typed import TypedSerializer, Unknown
from quorumcache.driver.values.unknown_fields import Field, FieldSets, fields_in
from quorumcache.errors import InvalidValue

#: Stands for a missing value.
_NOTHING: Final = b"null"
_NAME_ORIGINAL: Final = "If the value is a copy, call t.set(key, original) before t.set(key, copy), with the same ttl"


class _Stored:
    """A serialized value. It is examined at most once, and only on demand."""

    def __init__(self, typed: TypedSerializer, data: bytes) -> None:
        self._typed = typed
        self.data = data

    @cached_property
    def unknown(self) -> Unknown:
        return self._typed.unknown_in(self.data)

    @cached_property
    def known(self) -> FieldSets:
        return fields_in(self._typed.known_in(self.data))

    @property
    def is_of_the_type(self) -> bool:
        return self._typed.known_in(self.data) != _NOTHING


class _Read(NamedTuple):
    """A value that `get` has returned. It holds its objects, so that their ids stay in use."""

    value: Any
    stored: _Stored
    #: The slot in which the transaction first found the record.
    home: bytes
    records: dict[int, Any]


class _Loan(NamedTuple):
    """Nested fields that the value in `slot` has gained, and that were read in the slot `lender`."""

    slot: bytes
    lender: bytes
    fields: set[Field]


class Origins:
    """The objects that one transaction has read. Only a type as the serializer has unknown fields."""

    def __init__(self, serializer: Serializer) -> None:
        self._typed = serializer if isinstance(serializer, TypedSerializer) else None
        #: The id of a value -> its read.
        self._reads: dict[int, _Read] = {}
        #: Whether any of these values has unknown fields. None until a check needs to know.
        self._has_unknown: bool | None = None
        #: A slot that was set to one of these values -> the home of that value.
        self._homes: dict[bytes, bytes] = {}
        #: The slots of `_homes` that were not read since. A copy in such a slot has a known original.
        self._named: set[bytes] = set()
        #: The slots that were deleted at some time. A new object in such a slot is meant to have no unknown fields.
        self._deleted: set[bytes] = set()
        self._loans: list[_Loan] = []

    def note(self, slot: bytes, value: Any, stored: bytes) -> None:
        """Record that `value` was read from the bytes `stored`."""
        if self._typed is not None and (data := present(stored).data):
            home = self._homes.get(slot, slot)
            self._reads[id(value)] = _Read(value, _Stored(self._typed, data), home, records_in(value))
            self._has_unknown = None
            self._named.discard(slot)

    def note_delete(self, slot: bytes) -> None:
        """Record the deletion of a slot."""
        self._deleted.add(slot)
        self._homes.pop(slot, None)

    def source_of(self, slot: bytes, value: Any, replaced: bytes | None) -> bytes | None:
        """Return the serialized value whose unknown fields `value` keeps, if it takes the place of `replaced`.

        Raises InvalidValue if `value` has a part of another key's value, whose unknown fields would not follow.
        """
        if (read := self._reads.get(id(value))) is not None:
            self._check(slot, value, read.stored, read.home, may_be_foreign=False)
            self._homes[slot] = read.home
            self._named.add(slot)
            return read.stored.data
        if self._typed is not None and (replaced or slot not in self._deleted):
            source = _Stored(self._typed, replaced or _NOTHING)
            self._check(slot, value, source, self._homes.get(slot, slot), may_be_foreign=slot not in self._named)
        return replaced

    def check_moves(self, changes: Mapping[bytes, tuple[bytes | None, bytes | None]]) -> None:
        """Raise InvalidValue if content leaves one key and reaches another without its unknown fields.

        Each slot has its stored bytes before and after the commit. None is a missing or unread value.
        """
        if not self._reads:
            return
        before = {slot: self._examined(old) for slot, (old, _) in changes.items()}
        after = {slot: self._examined(new) for slot, (_, new) in changes.items()}
        created = [slot for slot in changes if before[slot].data == _NOTHING and slot not in self._deleted]
        if created and _unknown_fields_of(before) - _unknown_fields_of(after):
            for slot in created:
                if after[slot].is_of_the_type and not after[slot].unknown.fields:
                    advice = f"{_NAME_ORIGINAL}. If it is a new record, call t.delete(key) before t.set"
                    raise _refusal(slot, "may be a copy of one that the transaction removes", advice)
        for slot, lender, fields in self._loans:
            if lender in after and (fields & after[slot].known.nested) - after[lender].known.nested:
                raise _nested_refusal(slot)

    def _check(self, slot: bytes, value: Any, source: _Stored, home: bytes, *, may_be_foreign: bool) -> None:
        """Compare `value` with all records but `home`. `may_be_foreign`: it could be a copy of any of them."""
        assert self._typed is not None
        reads = self._reads.values()
        if all(read.home == home for read in reads):
            return
        if self._has_unknown is None:
            self._has_unknown = any(read.stored.unknown.fields for read in reads)
        if not (self._has_unknown or source.unknown.fields):
            return
        new, is_change = fields_in(self._typed.dumps(value)), source.data != _NOTHING
        gained = FieldSets(new.top - source.known.top, new.nested - source.known.nested)
        own_ids = {each for read in reads if read.home == home for each in read.records}
        strangers = records_in(value).keys() - own_ids - {id(value)}
        for other in (read for read in reads if read.home != home):
            unknown = other.stored.unknown
            if is_change and unknown.fields and id(other.value) in strangers:
                raise _nested_refusal(slot)
            if strangers and (unknown.are_nested or source.unknown.are_nested):
                if is_change and not other.records.keys().isdisjoint(strangers):
                    raise _nested_refusal(slot)
                if borrowed := gained.nested & other.stored.known.nested:
                    self._loans.append(_Loan(slot, other.home, borrowed))
            would_misplace = is_change and may_be_foreign and unknown != source.unknown
            if would_misplace and (taken := gained.top & other.stored.known.top):
                part = f"the field {name[:80]!r}" if (name := min(taken)[0]) else "the content"
                raise _refusal(slot, f"has {part} of another key", _NAME_ORIGINAL)

    def _examined(self, stored: bytes | None) -> _Stored:
        assert self._typed is not None
        return _Stored(self._typed, (stored and present(stored).data) or _NOTHING)


def _unknown_fields_of(values: Mapping[bytes, _Stored]) -> Counter[bytes]:
    return Counter(field for value in values.values() for field in value.unknown.fields)


def _nested_refusal(slot: bytes) -> InvalidValue:
    return _refusal(slot, "has a nested object of another key", "Let the release that knows the fields make the change")


def _refusal(slot: bytes, reason: str, advice: str) -> InvalidValue:
    key = slot_parts(slot)[1].decode(errors="replace")
    return InvalidValue(
        f"nothing was written, because the value for {key[:80]!r} {reason}. That could lose or misplace fields that "
        f"this program's type lacks. {advice}"
    )
