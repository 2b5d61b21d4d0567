"""Keeps a transaction from giving one record the unknown fields of another, or from dropping them in a move.

An object that `get` has returned keeps its fields under any key. A copy does not know its original, so it takes the
fields of the value that it overwrites. A value is refused if its content shows that it stems from elsewhere.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Any, Final

from quorumcache.core.model import slot_parts
from quorumcache.driver.values.envelope import present
from quorumcache.driver.values.serializers import Serializer
from quorumcache.driver.values.typed import TypedSerializer, Unknown
from quorumcache.driver.values.unknown_fields import nested_objects_in, sorted_json_of, tree_of
from quorumcache.errors import InvalidValue

#: The name of a known field, and its content as JSON.
_Field = tuple[str, bytes]
_NAME_ORIGINAL: Final = "If the value is a copy, call t.set(key, original) before t.set(key, copy)"


class Origins:
    """The objects that one transaction has read. Only a type as the serializer has unknown fields."""

    def __init__(self, serializer: Serializer) -> None:
        self._typed = serializer if isinstance(serializer, TypedSerializer) else None
        #: The id of an object -> the object, which keeps that id in use, and its serialized form.
        self._objects: dict[int, tuple[Any, bytes]] = {}
        #: The slots that were set to one of these objects. A later copy in such a slot stems from that object.
        self._assigned: set[bytes] = set()
        #: A slot that was deleted -> the serialized value that was read there. Its next write is a plain one.
        self._deleted: dict[bytes, bytes | None] = {}
        self._unknown: dict[bytes, Unknown] = {}
        #: Each value that was read waits in the first list for the two sets, and then in the second for `_beside`.
        self._unexamined: list[bytes] = []
        self._unindexed: list[bytes] = []
        #: The `Unknown.text` and `Unknown.holders` of the values that were read.
        self._texts: set[bytes] = set()
        self._holders: set[bytes] = set()
        #: A known field -> the texts of the unknown fields that were read beside it.
        self._beside: dict[_Field, set[bytes]] = {}

    def note(self, value: Any, stored: bytes) -> None:
        """Record that `value` was read from the bytes `stored`."""
        if self._typed is not None and (data := present(stored).data):
            self._objects[id(value)] = value, data
            self._unexamined.append(data)

    def note_delete(self, slot: bytes, read: bytes | None) -> None:
        """Record the deletion of a slot, in which the transaction has `read` these bytes."""
        if self._typed is not None:
            self._deleted[slot] = read and present(read).data

    def source_of(self, slot: bytes, value: Any, replaced: bytes | None) -> bytes | None:
        """Return the serialized value whose unknown fields `value` keeps, if it takes the place of `replaced`.

        Raises InvalidValue if `value` has content of another key's value, whose unknown fields would not follow.
        """
        origin = self._objects.get(id(value))
        is_plain_write = origin is not None and origin[1] == self._deleted.get(slot)
        source = replaced if origin is None or is_plain_write else origin[1]
        if source and any(data != source for _, data in self._objects.values()):
            self._check(slot, value, source, is_copy=origin is None and slot not in self._assigned)
        if origin is not None:
            self._assigned.add(slot)
        return source

    def check_moves(self, changes: Mapping[bytes, tuple[bytes | None, bytes | None]]) -> None:
        """Raise InvalidValue if unknown fields go with a deleted key, while a new object gets a new key.

        Each slot has its stored bytes before and after the commit. None is a missing or unread value.
        """
        if not self._objects:
            return
        pairs = {slot: (old and present(old).data, new and present(new).data) for slot, (old, new) in changes.items()}
        deleted = {self._text_in(old) for old, new in pairs.values() if old and new is None} - {b""}
        created = ((slot, new) for slot, (old, new) in pairs.items() if new and not old and slot not in self._deleted)
        if deleted and (bare := [slot for slot, new in created if not self._text_in(new)]):
            lost = Counter(self._text_in(old) for old, _ in pairs.values() if old)
            lost.subtract(self._text_in(new) for _, new in pairs.values() if new)
            if any(lost[fields] > 0 for fields in deleted):
                advice = f"{_NAME_ORIGINAL}. If it is a new record, call t.delete(key) before t.set"
                raise _refusal(bare[0], "may be a copy of one that the transaction deletes", advice)

    def _check(self, slot: bytes, value: Any, source: bytes, *, is_copy: bool) -> None:
        assert self._typed is not None
        while self._unexamined:
            self._unindexed.append(data := self._unexamined.pop())
            self._texts.add(self._text_in(data))
            self._holders |= self._unknown[data].holders
        own = {self._text_in(source)}
        is_doubtful_copy = is_copy and not self._texts <= own
        if not (self._holders or is_doubtful_copy):
            return
        new, old = tree_of(self._typed.dumps(value)), tree_of(self._typed.known_in(source))
        if not self._holders.isdisjoint(nested_objects_in(new) - nested_objects_in(old)):
            advice = "Let the release that knows the fields make the change"
            raise _refusal(slot, "has a nested object of another key", advice)
        if is_doubtful_copy:
            while self._unindexed:
                for field in _fields_in(tree_of(self._typed.known_in(data := self._unindexed.pop()))):
                    self._beside.setdefault(field, set()).add(self._text_in(data))
            for field in sorted(_fields_in(new) - _fields_in(old)):
                if not self._beside.get(field, own) <= own:
                    part = f"the field {field[0][:80]!r}" if field[0] else "the content"
                    raise _refusal(slot, f"has {part} of another key", _NAME_ORIGINAL)

    def _text_in(self, data: bytes) -> bytes:
        assert self._typed is not None
        if data not in self._unknown:
            self._unknown[data] = self._typed.unknown_in(data)
        return self._unknown[data].text


def _refusal(slot: bytes, reason: str, advice: str) -> InvalidValue:
    key = slot_parts(slot)[1].decode(errors="replace")
    return InvalidValue(
        f"nothing was written, because the value for {key[:80]!r} {reason}. That could lose or misplace fields that "
        f"this program's type lacks. {advice}"
    )


def _fields_in(tree: dict[str, Any]) -> set[_Field]:
    fields = tree[""] if isinstance(tree[""], dict) else tree
    return {(name, sorted_json_of(content)) for name, content in fields.items()}
