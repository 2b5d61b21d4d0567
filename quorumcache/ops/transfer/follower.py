"""Keeps the cluster up to date with the source, by copying each changed key again."""

import asyncio
import contextlib
import time
from collections.abc import Collection
from itertools import batched
from typing import Final, Self

from quorumcache.errors import QuorumCacheError
from quorumcache.ops.transfer.changes import ChangeCollector
from quorumcache.ops.transfer.comparison import compare, compare_all
from quorumcache.ops.transfer.copier import Copier
from quorumcache.ops.transfer.fingerprints import MISSING, summarize
from quorumcache.ops.transfer.ledger import Ledger
from quorumcache.ops.transfer.pair import Pair, check_source
from quorumcache.ops.transfer.values import read_groups

_ROUND_PAUSE_S: Final = 0.1
#: Large keys and streams are read again after at least `_SLOW_PAUSE_S`, and after this multiple of their last time.
_SLOW_PAUSE_FACTOR: Final = 4
_SLOW_PAUSE_S: Final = 1.0
#: The limit of keys that are known as large. Further ones are copied in each round.
_LARGE_KEYS_MAX: Final = 10_000
_KEYS_PER_BATCH: Final = 1000


class ServerFollower:
    """An async context manager that notices changes. Make the first copy inside it, with `copier`."""

    def __init__(self, pair: Pair, *, overwrite: bool = False) -> None:
        self._pair = pair
        self._ledger = Ledger()
        self.copier = Copier(pair, self._ledger, overwrite=overwrite)
        self._changes = [ChangeCollector(part) for part in pair.source.parts]
        self._large: set[bytes] = set()
        self._large_changed: set[bytes] = set()
        self._slow_due_s = 0.0
        self._swaps = ""

    async def __aenter__(self) -> Self:
        async with contextlib.AsyncExitStack() as on_error:
            on_error.push_async_exit(self)
            for changes in self._changes:
                await changes.start()
            self._swaps = await self._count_swaps()
            on_error.pop_all()
        return self

    async def __aexit__(self, *_: object) -> None:
        self._ledger.close()
        for changes in self._changes:
            await changes.stop()

    async def run(self, end: asyncio.Event) -> None:
        """Copy changes until `end` is set, and then the last ones."""
        self.copier.overwrite = False  # From here on, programs may switch to the cluster.
        while not end.is_set():
            await self.catch_up(is_thorough=time.monotonic() >= self._slow_due_s)
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(end.wait(), _ROUND_PAUSE_S)
        self._pair.report.say("Copying the last changes.")
        await self.catch_up(is_thorough=True)

    async def catch_up(self, *, is_thorough: bool) -> None:
        """Copy the keys that have changed. Large keys and consumer groups wait for a thorough round."""
        pair = self._pair
        copier = self.copier
        began_s = time.monotonic()
        keys = await self._take()
        copier.describe = lambda: self._state(began_s)
        if keys is None:
            pair.report.say("The source was flushed, or some of its changes were not reported. Checking all keys.")
            await self._check_all()
            keys = set()
        self._large_changed |= keys & self._large
        await self._copy(keys - self._large)
        if is_thorough:
            slow_began_s = time.monotonic()
            await check_source(pair.source)
            keys, self._large_changed = self._large_changed, set()
            self._large -= keys
            await self._copy(keys)
            # Redis reports no change of a consumer group.
            for database in sorted(self._ledger.databases):
                for streams in self._ledger.keys(database, only_streams=True):
                    await copier.copy(database, streams)
            await copier.copy_libraries()
            took_s = time.monotonic() - slow_began_s
            self._slow_due_s = time.monotonic() + max(_SLOW_PAUSE_S, _SLOW_PAUSE_FACTOR * took_s)
        pair.report.show(self._state(began_s))

    async def compare(self) -> None:
        """Compare both sides. A key that changes at the source after its comparison counts too."""
        await compare_all(self._pair)
        keys = await self._take()
        if keys is None:
            await compare_all(self._pair)
        for database in await self._databases() if keys else ():
            for batch in _batches(keys or ()):
                await compare(self._pair, database, batch)

    async def _take(self) -> set[bytes] | None:
        taken = [await changes.take() for changes in self._changes]
        before, self._swaps = self._swaps, await self._count_swaps()
        return set[bytes]().union(*filter(None, taken)) if before == self._swaps and None not in taken else None

    async def _count_swaps(self) -> str:
        """Return how often SWAPDB has run. It changes all keys of two databases, and Redis reports none."""
        return (await self._pair.source.info("commandstats")).get("cmdstat_swapdb", "")

    async def _databases(self) -> list[int]:
        return sorted(self._ledger.databases.union(await self._pair.selection.key_counts(self._pair.source)))

    async def _copy(self, keys: set[bytes]) -> None:
        for database in await self._databases() if keys else ():
            for batch in _batches(keys):
                large = await self.copier.copy(database, batch)
                self._large.update(large[: _LARGE_KEYS_MAX - len(self._large)])

    async def _check_all(self) -> None:
        pair = self._pair
        await check_source(pair.source)
        await self._refuse_deletions_if_in_use()
        for database in await self._databases():
            async for keys in pair.source.scan(database):
                await self.copier.copy(database, keys)
            for keys in self._ledger.keys(database):
                await self.copier.copy(database, await self._gone(database, keys))

    async def _gone(self, database: int, keys: list[bytes]) -> list[bytes]:
        """Return those `keys` that were deleted at the source, and did not expire."""
        replies = await self._pair.source.ask(database, [("EXISTS", key) for key in keys])
        gone = [key for key, reply in zip(keys, replies, strict=True) if reply == 0]
        return [key for key in gone if (self._ledger.get(database, key) or MISSING).at(self._pair.now_ms) != MISSING]

    async def _refuse_deletions_if_in_use(self) -> None:
        """Keep a flush of the old server from emptying a cluster to which the programs have switched already."""
        pair = self._pair
        for database in sorted(self._ledger.databases):
            for keys in self._ledger.keys(database):
                if await self._gone(database, keys):
                    if await self._has_other_writers():
                        raise QuorumCacheError(
                            f"keys of {pair.source.name} were flushed or deleted unnoticed, and other programs write "
                            "to the cluster. So the import has stopped, and the cluster keeps these keys"
                        )
                    return

    async def _has_other_writers(self) -> bool:
        pair = self._pair
        for database in pair.selection.all:
            number = pair.selection.target_of(database)
            async for keys in pair.target.scan(number):
                async for values in read_groups(pair.target, number, keys):
                    for value in values:
                        present = (await summarize(value)).fingerprint.at(pair.now_ms)
                        if present != MISSING and not self.copier.is_own(database, value.key, present):
                            return True
        return False

    def _state(self, began_s: float) -> str:
        now_s = time.monotonic()
        copier = self.copier
        waiting = sum(map(len, self._changes)) + len(self._large_changed)
        return (
            f"Following: {copier.written_count + copier.deleted_count:,} keys copied, the last "
            f"{now_s - copier.written_s:.0f} s ago. {waiting:,} wait, {now_s - began_s:.1f} s behind"
        )


def _batches(keys: Collection[bytes]) -> list[list[bytes]]:
    ordered = sorted(keys)
    return list(map(list, batched(ordered, _KEYS_PER_BATCH)))
