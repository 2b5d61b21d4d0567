"""Reads and changes parts of a string, whether it is one record or has pages."""

from collections.abc import Iterable

from quorumcache.core.types.envelopes import PREAMBLE_BYTES_MAX
from quorumcache.redis_store.database import STRING
from quorumcache.redis_store.keyspace.keys import Keys, check_start
from quorumcache.redis_store.structures import long_string
from quorumcache.redis_store.structures.long_string import LongString


class String:
    """The string under `key`, or an empty one. Changes count only after `save`. Raises ErrorReply for another type."""

    def __init__(self, keys: Keys, key: bytes) -> None:
        self._keys = keys
        self._key = key
        self._value = value = keys.find(key, STRING) if keys.is_long_string(key) else None
        self._long = None if value is None else LongString(value.pages, value.body)
        self._short = bytearray(keys.string(key) or b"" if value is None else b"")
        #: Whether the string was written or has grown.
        self.is_changed = False

    def __len__(self) -> int:
        return len(self._short if self._long is None else self._long)

    def prefetch(self, ranges: Iterable[tuple[int, int]]) -> None:
        """Load several ranges together. Each range is a start and a stop."""
        if self._long is not None:
            self._long.prefetch(ranges)

    def read(self, start: int, stop: int) -> bytes:
        """Return the bytes from `start` to before `stop`, or to the end of the string if that comes first."""
        if self._long is None:
            return bytes(self._short[start:stop])
        self._keys.view.count_joined(min(stop, len(self)) - start)
        return self._long.read(start, stop)

    def grow(self, length: int) -> None:
        """Add zeros until the string has at least `length` bytes. Raises ErrorReply if that is too long."""
        if length <= len(self):
            return
        keys = self._keys
        key = self._key
        keys.database.part_of(key).check_string_size(length)
        if self._long is None and length > long_string.SHORT_BYTES_MAX:
            self._value = keys.create(key, STRING)
            self._value.expires_at_us = keys.expires_at_us(key)
            self._long = LongString(self._value.pages)
            self._long.write(0, bytes(self._short))
        if self._long is None:
            self._short += bytes(length - len(self))
        else:
            self._long.grow(length)
        self.is_changed = True

    def write(self, start: int, data: bytes) -> None:
        """Replace the bytes from `start` on. The string grows if it has to."""
        self.grow(start + len(data))
        if self._long is None:
            self._short[start : start + len(data)] = data
        else:
            self._long.write(start, data)
        self.is_changed = True

    def save(self) -> None:
        """Store the string. An existing key keeps its expiry time."""
        if self._value is None or self._long is None:
            self._keys.change_string(self._key, bytes(self._short))
        else:
            check_start(self._long.read(0, PREAMBLE_BYTES_MAX))
            self._value.body = self._long.save()
            self._keys.save(self._value)
