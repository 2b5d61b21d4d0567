"""Finds and frees the locks of a cache, so that they behave like its keys.

A lock is an exact key with a hash as its name, because more clients may read that namespace than the cache's own.
Its value ends with a *label*, by which `clear` knows the locks of one cache.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from quorumcache.core.client.outcome import Found
from quorumcache.core.config.rights import DELETE_ROLE, READ
from quorumcache.core.model import DELETE, header_expires_at
from quorumcache.driver.listing import Pages, read_heads
from quorumcache.driver.namespace.operations import Operations
from quorumcache.driver.runtime.outcomes import check_written
from quorumcache.frameworks.claims import name_for

_LOCK_PREFIX: Final = b"lock "


class LockKeys:
    """The locks of the namespace `cache`, in the namespace `exact`. A client without rights there finds none."""

    def __init__(self, cache: Operations, exact: Operations | None) -> None:
        self._cache = cache
        self._exact = exact

    def name_of(self, key: bytes) -> bytes:
        """Return the exact key of the lock for a key of the cache."""
        return name_for(_LOCK_PREFIX, self._cache.slot(key))

    def label_of(self, prefix: bytes) -> bytes:
        """Return the label of the cache whose keys begin with `prefix`."""
        return name_for(b"", self._cache.slot(prefix))

    async def left_s(self, key: bytes) -> float | None:
        """Return the seconds until the key's lock ends, or None if nobody holds it."""
        if (exact := self._with_rights(READ)) is None:
            return None
        if type(outcome := await exact.read(exact.slot(self.name_of(key)))) is Found:
            return exact.left_s(header_expires_at(outcome.header))
        exact.check_miss(outcome)
        return None

    async def free(self, keys: Iterable[bytes]) -> bool:
        """Delete the locks of `keys`, and return whether there was one."""
        exact = self._with_rights(READ, DELETE_ROLE)
        return exact is not None and await _delete(exact, [exact.slot(self.name_of(key)) for key in keys], b"")

    async def free_all(self, prefix: bytes) -> None:
        """Delete the locks of the cache whose keys begin with `prefix`."""
        if (exact := self._with_rights(READ, DELETE_ROLE)) is not None:
            pages = Pages(exact, _LOCK_PREFIX)
            while (names := await pages.next()) is not None:
                await _delete(exact, list(map(exact.slot, names)), self.label_of(prefix))

    def _with_rights(self, *roles: str) -> Operations | None:
        if (exact := self._exact) is None:
            return None
        may, namespace = exact.configuration.rights_table.may, exact.namespace.encode()
        return exact if all(may(exact.writer or b"", role, namespace, _LOCK_PREFIX) for role in roles) else None


async def _delete(exact: Operations, slots: list[bytes], label: bytes) -> bool:
    """Delete the locks in `slots` that have `label`. Most keys have no lock, and cost only a read."""
    held = []
    for slot, outcome in zip(slots, await read_heads(exact, slots), strict=True):
        if type(outcome) is not Found:
            exact.check_miss(outcome)
        elif outcome.salted.endswith(label):
            held.append((slot, b""))
    for outcome in await exact.write_many(held, DELETE, 0):
        check_written(outcome)
    return bool(held)
