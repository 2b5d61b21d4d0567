"""Remembers where the objects of a transaction came from, so that unknown fields stay with their object."""

from __future__ import annotations

from typing import Any

from quorumcache.driver.values.envelope import present
from quorumcache.driver.values.serializers import Serializer
from quorumcache.driver.values.typed import TypedSerializer
from quorumcache.errors import InvalidValue


class Origins:
    """The objects that one transaction has read. Only a type as the serializer has unknown fields."""

    def __init__(self, serializer: Serializer) -> None:
        self._typed = serializer if isinstance(serializer, TypedSerializer) else None
        #: The id of an object -> the object, which keeps that id in use, and its serialized form.
        self._objects: dict[int, tuple[Any, bytes]] = {}
        self._unknown: dict[bytes, bytes] = {}

    def note(self, value: Any, stored: bytes) -> None:
        """Record that `value` was read from the bytes `stored`."""
        if self._typed is not None and (data := present(stored, 0, 0).data):
            self._objects[id(value)] = value, data

    def source_of(self, value: Any, replaced: bytes | None) -> bytes | None:
        """Return the serialized value whose unknown fields `value` keeps, if it takes the place of `replaced`.

        Raises InvalidValue for a new object that may stem from several values with different unknown fields.
        """
        if (origin := self._objects.get(id(value))) is not None:
            return origin[1]
        others = {data for _, data in self._objects.values()} - {replaced}
        own = self._unknown_in(replaced) if replaced and others else b""
        if own and any(self._unknown_in(other) != own for other in others):
            raise InvalidValue(
                "nothing was written, because the key has fields that this program's type lacks, and the new object "
                "may stem from another key: change the object that the transaction's get has returned, and set that"
            )
        return replaced

    def _unknown_in(self, data: bytes) -> bytes:
        assert self._typed is not None
        if data not in self._unknown:
            self._unknown[data] = self._typed.unknown_in(data)
        return self._unknown[data]
