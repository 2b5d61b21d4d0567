"""Keeps a transaction from giving one record the unknown fields of another, or from dropping them in a move.

An object that `get` has returned keeps its fields under any key. A copy does not know its original, so it takes the
fields of the value that it replaces. If it has content of a value with other unknown fields, it is refused.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from typing import Any

import msgspec

from quorumcache.driver.values.envelope import present
from quorumcache.driver.values.serializers import Serializer
from quorumcache.driver.values.typed import TypedSerializer
from quorumcache.driver.values.unknown_fields import tree_of
from quorumcache.errors import InvalidValue

#: The name of a known field, and its content as JSON.
_Field = tuple[str, bytes]


class Origins:
    """The objects that one transaction has read. Only a type as the serializer has unknown fields."""

    def __init__(self, serializer: Serializer) -> None:
        self._typed = serializer if isinstance(serializer, TypedSerializer) else None
        #: The id of an object -> the object, which keeps that id in use, and its serialized form.
        self._objects: dict[int, tuple[Any, bytes]] = {}
        #: The slots that were set to one of these objects. A later copy in such a slot stems from that object.
        self._assigned: set[bytes] = set()
        #: A serialized value -> the text of its unknown fields.
        self._unknown: dict[bytes, bytes] = {}
        #: Each value that was read waits in the first list for `_texts`, and then in the second for `_beside`.
        self._unexamined: list[bytes] = []
        self._unindexed: list[bytes] = []
        #: The texts of the unknown fields that were read.
        self._texts: set[bytes] = set()
        #: A known field -> the texts of the unknown fields that were read beside it.
        self._beside: dict[_Field, set[bytes]] = {}

    def note(self, value: Any, stored: bytes) -> None:
        """Record that `value` was read from the bytes `stored`."""
        if self._typed is not None and (data := present(stored).data):
            self._objects[id(value)] = value, data
            self._unexamined.append(data)

    def source_of(self, slot: bytes, value: Any, replaced: bytes | None) -> bytes | None:
        """Return the serialized value whose unknown fields `value` keeps, if it takes the place of `replaced`.

        Raises InvalidValue if `value` has content of another key's value, which has other unknown fields.
        """
        origin = self._objects.get(id(value))
        source = replaced if origin is None else origin[1]
        if self._typed is not None and source and self._has_other_unknown_than(source):
            self._check_fields(self._typed.dumps(value), source, is_copy=origin is None and slot not in self._assigned)
        if origin is not None:
            self._assigned.add(slot)
        return source

    def check_moves(self, changes: Iterable[tuple[bytes | None, bytes | None]]) -> None:
        """Raise InvalidValue if unknown fields go with a deleted key, while a new object gets a new key.

        Each change has the stored bytes of one key before and after the commit. None is a missing or unread value.
        """
        if not self._objects:
            return
        pairs = [(old and present(old).data, new and present(new).data) for old, new in changes]
        deleted = {self._unknown_in(old) for old, new in pairs if old and new is None} - {b""}
        if deleted and any(new and not old and not self._unknown_in(new) for old, new in pairs):
            lost = Counter(self._unknown_in(old) for old, _ in pairs if old)
            lost.subtract(self._unknown_in(new) for _, new in pairs if new)
            if any(lost[fields] > 0 for fields in deleted):
                raise _refusal("the transaction deletes one value and creates another, which may be a copy of it")

    def _has_other_unknown_than(self, source: bytes) -> bool:
        if all(data == source for _, data in self._objects.values()):
            return False
        while self._unexamined:
            self._unindexed.append(data := self._unexamined.pop())
            self._texts.add(self._unknown_in(data))
        return not self._texts <= {self._unknown_in(source)}

    def _check_fields(self, data: bytes, source: bytes, *, is_copy: bool) -> None:
        """Refuse `data` if it has taken a nested object from another value, or is a copy that has taken any field."""
        while self._unindexed:
            for field in self._known_in(read := self._unindexed.pop()):
                self._beside.setdefault(field, set()).add(self._unknown_in(read))
        own = {self._unknown_in(source)}
        for name, content in sorted(_fields_in(data) - self._known_in(source)):
            is_nested = content[:1] in b"[{" and content not in (b"[]", b"{}")
            if (is_copy or is_nested) and not self._beside.get((name, content), own) <= own:
                part = f"the field {name[:80]!r}" if name else "a value"
                raise _refusal(f"{part} gets the content that it has under another key")

    def _unknown_in(self, data: bytes) -> bytes:
        assert self._typed is not None
        if data not in self._unknown:
            self._unknown[data] = self._typed.unknown_in(data)
        return self._unknown[data]

    def _known_in(self, data: bytes) -> set[_Field]:
        assert self._typed is not None
        return _fields_in(self._typed.known_in(data))


def _refusal(reason: str) -> InvalidValue:
    return InvalidValue(
        f"nothing was written, because {reason}. That could lose or misplace fields that this program's type lacks. "
        "If the new value is a copy, first set its key to the original that the transaction's get has returned, and "
        "then to the copy. Otherwise let the release that knows the fields make the change"
    )


def _fields_in(data: bytes) -> set[_Field]:
    tree = tree_of(data)
    fields = tree[""] if isinstance(tree[""], dict) else tree
    return {(name, msgspec.json.encode(content, order="sorted")) for name, content in fields.items()}
