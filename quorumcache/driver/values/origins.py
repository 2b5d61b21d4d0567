"""Keeps a transaction from giving one record the unknown fields of another, or from dropping them in a move.

An object that `get` has returned keeps its fields under any key. A copy does not know its original, so it takes the
fields of the value that it replaces. If it looks more like another value, the transaction is refused.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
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
            if others := {data for data in read if self._unknown_in(data) != self._unknown_in(source)}:
                self._check(_fields_in(self._typed.dumps(value)), source, others, is_copy=origin is None)
        return source

    def check_moves(self, deleted: Iterable[bytes], written: Collection[tuple[bytes, bytes | None]]) -> None:
        """Raise InvalidValue if a value under a new key seems to be a copy of a deleted one with unknown fields.

        `deleted` has stored bytes. `written` has the stored bytes of each new value, and its result of `source_of`.
        """
        gone = {present(stored).data for stored in deleted} - {source for _, source in written}
        if lost := {data for _, data in self._objects.values() if data in gone and self._unknown_in(data)}:
            for stored, source in written:
                if not source:
                    self._check(_fields_in(present(stored).data or b"null"), None, lost, is_copy=True)

    def _check(self, new: dict[str, Any], source: bytes | None, others: set[bytes], *, is_copy: bool) -> None:
        own = self._known_in(source) if source else {}
        if any(_stems_from(new, self._known_in(other), own, is_copy=is_copy) for other in others):
            raise InvalidValue(
                "nothing was written, because a value seems to have parts of another key's value. The two differ in "
                "fields that this program's type lacks. Move whole objects as the transaction's get has returned "
                "them, or let the release that knows the fields make the change"
            )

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
