"""A set: its members, and the expiry times that Python programs have given them."""

from typing import Final

from quorumcache.core.model import TIME_US_MAX
from quorumcache.redis_store.errors import DAMAGED, ErrorReply
from quorumcache.redis_store.keyspace.keys import Keys, Value
from quorumcache.redis_store.structures.tree import PagedMap

_LAST_MS: Final = TIME_US_MAX // 1000
_NONE_EXPIRES: Final = (0, _LAST_MS, 0)


class Members(PagedMap):
    """A set without its expired members. The value of a member is its expiry time, or empty.

    The tree's summary has the number of expiring members, a time before which none expires, and the latest time. So a
    command reads all pages only if a member may have expired.
    """

    def __init__(self, keys: Keys, value: Value) -> None:
        super().__init__(value.pages, value.body)
        self._value = value
        if len(summary := self._parts.summary or _NONE_EXPIRES) != len(_NONE_EXPIRES):
            raise ErrorReply(DAMAGED)
        #: `_last_ms` is `_LAST_MS` if it is unknown.
        self._expiring_count, self._first_ms, self._last_ms = summary
        for member in value.items or ():
            self.set(member, value.expiries_ms.get(member, 0))
        if self._first_ms <= keys.now_ms:
            self._expire_until(keys.now_ms)
        if self._expiring_count:
            keys.view.changes_at_ms[value.key] = self._first_ms

    def expiries_ms(self) -> dict[bytes, int]:
        """Return the expiry time of each member that has one."""
        return (
            {member: expiry_ms_in(stored) for member, stored in self.items() if stored} if self._expiring_count else {}
        )

    def set(self, member: bytes, expires_at_ms: int) -> None:
        """Add a member that expires at this time, or never with 0."""
        self.put(member, expires_at_ms.to_bytes(8) if expires_at_ms else b"")

    def put(self, key: bytes, value: bytes = b"") -> bytes | None:
        old = super().put(key, value)
        if value and value != old:
            self._expiring_count += 1
            self._first_ms = min(self._first_ms, expiry_ms_in(value))
            self._last_ms = max(self._last_ms, expiry_ms_in(value))
        if old and value != old:
            self._forget(old)
        return old

    def pop(self, key: bytes) -> bytes | None:
        if old := super().pop(key):
            self._forget(old)
        return old

    def save(self) -> bytes:
        """Return the body. If all members expire, the key expires with the last one."""
        if self._expiring_count == len(self) and self._last_ms == _LAST_MS:
            self._expire_until(0)
        self._value.ends_at_us = 1000 * min(self._last_ms, _LAST_MS) if self._expiring_count == len(self) else 0
        self._parts.summary = (self._expiring_count, self._first_ms, self._last_ms) if self._expiring_count > 0 else ()
        return super().save()

    def _forget(self, stored: bytes) -> None:
        self._expiring_count -= 1
        if expiry_ms_in(stored) == self._last_ms:
            self._last_ms = _LAST_MS

    def _expire_until(self, now_ms: int) -> None:
        """Remove the members that have expired, and make the summary exact."""
        left = []
        for member, at_ms in self.expiries_ms().items():
            if at_ms <= now_ms:
                super().pop(member)
            else:
                left.append(at_ms)
        self._expiring_count, self._first_ms, self._last_ms = (
            (len(left), min(left), max(left)) if left else _NONE_EXPIRES
        )


def expiry_ms_in(stored: bytes) -> int:
    """Return the expiry time in the value of a member, or 0."""
    return min(int.from_bytes(stored), _LAST_MS)
