"""Keeps a transaction from giving one record the unknown fields of another, or from dropping them in a move.

An object that `get` has returned keeps its fields under any key. All other objects take the fields that are stored in
their place. So a value is refused if one of these was read under another key, or has content from there.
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
from quorumcache.driver.values.unknown_fields import FieldSets, fields_in
from quorumcache.errors import InvalidValue

_NAME_ORIGINAL: Final = "If the value is a copy, call t.set(key, original) before t.set(key, copy)"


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


class _Read(NamedTuple):
    """A value that `get` has returned. It holds its objects, so that their ids stay in use."""

    value: Any
    stored: _Stored
    #: The slot in which the transaction first found the record.
    home: bytes
    records: dict[int, Any]


class Origins:
    """The objects that one transaction has read. Only a type as the serializer has unknown fields."""

    def __init__(self, serializer: Serializer) -> None:
        self._typed = serializer if isinstance(serializer, TypedSerializer) else None
        #: The id of a value -> its read.
        self._reads: dict[int, _Read] = {}
        #: A slot that was set to one of these values -> its home. A later copy in that slot stems from that value.
        self._homes: dict[bytes, bytes] = {}
        #: The slots that were deleted. Their next write is a plain one.
        self._deleted: set[bytes] = set()
        #: Whether any of the values has unknown fields. None until a check needs to know.
        self._has_unknown: bool | None = None

    def note(self, slot: bytes, value: Any, stored: bytes) -> None:
        """Record that `value` was read from the bytes `stored`."""
        if self._typed is not None and (data := present(stored).data):
            home = self._homes.get(slot, slot)
            self._reads[id(value)] = _Read(value, _Stored(self._typed, data), home, records_in(value))
            self._has_unknown = None

    def note_delete(self, slot: bytes) -> None:
        """Record the deletion of a slot."""
        self._deleted.add(slot)
        self._homes.pop(slot, None)

    def source_of(self, slot: bytes, value: Any, replaced: bytes | None) -> bytes | None:
        """Return the serialized value whose unknown fields `value` keeps, if it takes the place of `replaced`.

        Raises InvalidValue if `value` has a part of another key's value, whose unknown fields would not follow.
        """
        if (read := self._reads.get(id(value))) is None:
            if self._typed is not None and replaced:
                source = _Stored(self._typed, replaced)
                self._check(slot, value, source, self._homes.get(slot, slot), is_guess=slot not in self._homes)
            return replaced
        is_plain_write = read.home == slot and slot in self._deleted
        if not is_plain_write:
            self._check(slot, value, read.stored, read.home, is_guess=False)
        self._homes[slot] = read.home
        return None if is_plain_write else read.stored.data

    def check_moves(self, changes: Mapping[bytes, tuple[bytes | None, bytes | None]]) -> None:
        """Raise InvalidValue if unknown fields get lost, while a value without any gets a new key.

        Each slot has its stored bytes before and after the commit. None is a missing or unread value.
        """
        rewritten = {slot for slot, (_, new) in changes.items() if new and slot in self._deleted}
        created = [slot for slot, (old, new) in changes.items() if new and not old and slot not in rewritten]
        if not self._reads or not created:
            return
        before = Counter(x for slot, (old, _) in changes.items() if slot not in rewritten for x in self._unknown(old))
        if before and before - Counter(x for _, new in changes.values() for x in self._unknown(new)):
            for slot in created:
                if not self._unknown(changes[slot][1]):
                    advice = f"{_NAME_ORIGINAL}. If it is a new record, call t.delete(key) before t.set"
                    raise _refusal(slot, "may be a copy of one that the transaction removes", advice)

    def _check(self, slot: bytes, value: Any, source: _Stored, home: bytes, *, is_guess: bool) -> None:
        """Compare `value`, which stems from the record `home`, with all other records."""
        assert self._typed is not None
        reads = self._reads.values()
        if all(read.home == home for read in reads):
            return
        if self._has_unknown is None:
            self._has_unknown = any(read.stored.unknown.fields for read in reads)
        if not (self._has_unknown or source.unknown.fields):
            return
        new, others = fields_in(self._typed.dumps(value)), [read for read in reads if read.home != home]
        gained = FieldSets(new.top - source.known.top, new.nested - source.known.nested)
        strangers = set(records_in(value)).difference([id(value)], *(x.records for x in reads if x.home == home))
        if strangers and any(_lends_nested_object(other, source, strangers, gained) for other in others):
            advice = "Let the release that knows the fields make the change"
            raise _refusal(slot, "has a nested object of another key", advice)
        if is_guess:
            for other in others:
                if other.stored.unknown != source.unknown and (taken := gained.top & other.stored.known.top):
                    part = f"the field {name[:80]!r}" if (name := min(taken)[0]) else "the content"
                    raise _refusal(slot, f"has {part} of another key", _NAME_ORIGINAL)

    def _unknown(self, stored: bytes | None) -> tuple[bytes, ...]:
        assert self._typed is not None
        return self._typed.unknown_in(data).fields if stored and (data := present(stored).data) else ()


def _lends_nested_object(other: _Read, source: _Stored, strangers: set[int], gained: FieldSets) -> bool:
    """Return whether one of the nested objects `strangers` stems from `other`, and unknown fields could go astray."""
    if id(other.value) in strangers and other.stored.unknown.fields:
        return True
    if not (source.unknown.are_nested or other.stored.unknown.are_nested):
        return False
    return not (other.records.keys().isdisjoint(strangers) and gained.nested.isdisjoint(other.stored.known.nested))


def _refusal(slot: bytes, reason: str, advice: str) -> InvalidValue:
    key = slot_parts(slot)[1].decode(errors="replace")
    return InvalidValue(
        f"nothing was written, because the value for {key[:80]!r} {reason}. That could lose or misplace fields that "
        f"this program's type lacks. {advice}"
    )
