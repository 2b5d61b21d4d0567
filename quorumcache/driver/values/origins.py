"""Keeps a transaction from giving one record the unknown fields of another, or from dropping them in a move.

An object that `get` has returned keeps its fields under any key. A copy does not know its original, so it takes the
fields of the value that it replaces. If it may stem from another value, the transaction is refused.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from typing import Any

from quorumcache.driver.values.envelope import present
from quorumcache.driver.values.serializers import Serializer
from quorumcache.driver.values.typed import TypedSerializer
from quorumcache.driver.values.unknown_fields import tree_of
from quorumcache.errors import InvalidValue


class Origins:
    """The objects that one transaction has read. Only a type as the serializer has unknown fields."""

    def __init__(self, serializer: Serializer) -> None:
        self._typed = serializer if isinstance(serializer, TypedSerializer) else None
        #: The id of an object -> the object, which keeps that id in use, and its serialized form.
        self._objects: dict[int, tuple[Any, bytes]] = {}
        #: A serialized value -> the text of its unknown fields, and its known ones.
        self._unknown: dict[bytes, bytes] = {}
        self._known: dict[bytes, dict[str, Any]] = {}

    def note(self, value: Any, stored: bytes) -> None:
        """Record that `value` was read from the bytes `stored`."""
        if self._typed is not None and (data := present(stored).data):
            self._objects[id(value)] = value, data

    def source_of(self, value: Any, replaced: bytes | None) -> bytes | None:
        """Return the serialized value whose unknown fields `value` keeps, if it takes the place of `replaced`.

        Raises InvalidValue if `value` seems to stem from another key's value, which has other unknown fields.
        """
        origin = self._objects.get(id(value))
        source = replaced if origin is None else origin[1]
        if self._typed is not None and source:
            read = {data for _, data in self._objects.values()} - {source}
            if others := [data for data in read if self._unknown_in(data) != self._unknown_in(source)]:
                new, own = _fields_in(self._typed.dumps(value)), self._known_in(source)
                if any(_stems_from(new, self._known_in(other), own, is_copy=origin is None) for other in others):
                    raise _refusal("a new value looks more like another key's value than like the one that it replaces")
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

    def _unknown_in(self, data: bytes) -> bytes:
        assert self._typed is not None
        if data not in self._unknown:
            self._unknown[data] = self._typed.unknown_in(data)
        return self._unknown[data]

    def _known_in(self, data: bytes) -> dict[str, Any]:
        assert self._typed is not None
        if data not in self._known:
            self._known[data] = _fields_in(self._typed.known_in(data))
        return self._known[data]


def _refusal(reason: str) -> InvalidValue:
    return InvalidValue(
        f"nothing was written, because {reason}. That could lose or misplace fields that this program's type lacks. "
        "To move a value to another key, set the object that the transaction's get has returned, and change it "
        "afterwards. Otherwise let the release that knows the fields make the change"
    )


def _fields_in(data: bytes) -> dict[str, Any]:
    tree = tree_of(data)
    return tree[""] if isinstance(tree[""], dict) else tree


def _stems_from(new: dict[str, Any], other: dict[str, Any], own: dict[str, Any], *, is_copy: bool) -> bool:
    """Return whether `new` has taken a nested object from `other`, or is a copy that is more like it than `own`."""
    lead = 0
    for name, part in new.items():
        is_others, is_own = part == other.get(name), part == own.get(name)
        if is_others and not is_own and isinstance(part, dict | list) and part:
            return True
        lead += (is_others - is_own) * (2 if isinstance(part, str) else 1)  # Numbers are often equal by chance.
    return is_copy and lead > 0
