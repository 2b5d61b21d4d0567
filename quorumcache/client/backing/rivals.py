"""Finds the later writes of other processes, so that a write-behind process neither hides nor removes them."""

import asyncio
import logging
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from quorumcache.client.backing.copies import CachedRow, CachedRows
from quorumcache.client.backing.order import Rank
from quorumcache.client.backing.store import Store
from quorumcache.driver.values.arguments import Key, key_bytes
from quorumcache.errors import PermissionDenied

#: After a failed query, the database is not asked for versions for so many times as long as that query took.
PAUSE_FACTOR: Final = 5

_log = logging.getLogger("quorumcache.database")


class Unrepaired(NamedTuple):
    """The keys that need a plain delete, and those that were written during their repair and need another one."""

    to_delete: list[bytes]
    rewritten: list[bytes]


class Rivals:
    """Compares this process's writes with the versions in the cache and in the database."""

    def __init__(self, copies: CachedRows, store: Store, timeout_s: float) -> None:
        self._copies = copies
        self._store = store
        self._timeout_s = timeout_s
        # None until the store has answered.
        self._has_versions: bool | None = None
        self._has_warned = False
        self._is_failing = False
        self._paused_until_s = 0.0

    async def saved_versions(self, keys: Sequence[Key]) -> Mapping[Key, int]:
        """Do `Store.load_versions`. The result is empty if the store has no versions, or does not answer."""
        now = asyncio.get_running_loop().time
        start_s = now()
        if not keys or start_s < self._paused_until_s:
            return {}
        try:
            async with asyncio.timeout(self._timeout_s):
                saved = await self._store.load_versions(keys)
        except Exception as error:  # noqa: BLE001 - reads and repairs must go on without the database
            if not self._is_failing:
                _log.warning("the store did not tell its versions, so reads may show older writes: %r", error)
            self._is_failing = True
            self._paused_until_s = now() + PAUSE_FACTOR * (now() - start_s)
            return {}
        self._is_failing = False
        self._has_versions = saved is not None
        return saved or {}

    async def drop_earlier(self, ranks: Mapping[bytes, Rank]) -> Unrepaired:
        """Remove from the cache each key's writes up to its rank. Raises as `Client.set_many` does."""
        known: dict[Key, Rank] = {
            key.decode() if rank.is_text else key: rank for key, rank in ranks.items() if rank.is_known
        }
        try:
            copies = await self._read(list(known))
        except PermissionDenied:  # This writer may not read.
            return Unrepaired(list(ranks), [])

        for key in await self._written_later(copies, known):
            del copies[key]
        for key in await self._copies.drop({key: copy for key, copy in copies.items() if copy.version}):
            del copies[key]

        # The other keys may be loading, and only a plain delete stops a load. Read again, because the query took time.
        left = Unrepaired([key for key, rank in ranks.items() if not rank.is_known], [])
        for key, copy in (await self._read(list(copies))).items():
            if copy.version and copy.header != copies[key].header:
                left.rewritten.append(key_bytes(key))
            else:
                left.to_delete.append(key_bytes(key))
        return left

    async def _read(self, keys: Sequence[Key]) -> dict[Key, CachedRow]:
        return dict(zip(keys, await self._copies.read(keys), strict=True)) if keys else {}

    async def _written_later(self, copies: Mapping[Key, CachedRow], ranks: Mapping[Key, Rank]) -> list[Key]:
        """Return the keys whose last write is another process's. That process checks them after its own save."""
        shown = [key for key, copy in copies.items() if ranks[key].precedes(copy)]
        empty = [key for key, copy in copies.items() if copy.is_empty]
        saved = await self.saved_versions(empty if self._has_versions else empty + shown)
        if self._has_versions:
            return shown + [key for key in empty if saved.get(key, 0) > ranks[key].version]

        # Without versions the last save wins, and that may be this process's.
        if shown and self._has_versions is False and not self._has_warned:
            self._has_warned = True
            _log.warning(
                "several processes write the same key, but the store tells no versions, so updates can get lost: "
                "add a version column, or the method Store.load_versions"
            )
        return []
