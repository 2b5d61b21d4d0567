"""The reads of a near cache without staleness. They go through copies that nodes confirm (§4, copies)."""

from collections.abc import Iterable
from typing import Any

from quorumcache.core.client.outcome import Found, Outcome
from quorumcache.core.client.read.copies import Copies, Copy
from quorumcache.driver.namespace.operations import Operations
from quorumcache.driver.namespace.paging import is_root
from quorumcache.driver.runtime.base import BaseEngine
from quorumcache.driver.runtime.outcomes import has_format_changed, values_of
from quorumcache.driver.runtime.requests import (
    ReadCopy,
    ReadEntry,
    Request,
)
from quorumcache.driver.scopes.scope import SCOPE
from quorumcache.driver.scopes.scoped import await_own_writes
from quorumcache.driver.values.arguments import Key, distinct_keys
from quorumcache.driver.values.envelope import STALE_VALUE


class CopyReads:
    """Reads as `Client` does, and keeps the outcomes as copies.

    Each call names its `operations`: those given here, or after `share` those of a blocking driver.
    """

    def __init__(self, operations: Operations, count_max: int, bytes_max: int) -> None:
        self._connection = operations.connection
        self._bounds = count_max, bytes_max
        self._copies = Copies(count_max, bytes_max)
        #: A blocking driver's engine, and its copies. It shares none, because it runs beside the event loop and may be
        #: interrupted at any step.
        self._blocking: tuple[BaseEngine, Copies] | None = None
        self._hits = self._misses = 0

    def share(self) -> None:
        """Leave half of the room to a blocking driver. Call this before the first read."""
        count_max, bytes_max = self._bounds
        self._copies = Copies(count_max // 2, bytes_max // 2)
        self._bounds = count_max - count_max // 2, bytes_max // 2

    @property
    def counts(self) -> dict[str, int]:
        """See `NearCache.counts`."""
        blocking = self._blocking
        both = [self._copies] if blocking is None else [self._copies, blocking[1]]
        entries = sum(map(len, both))
        size = sum(copies.bytes_used for copies in both)
        return {"hits": self._hits, "misses": self._misses, "entries": entries, "bytes": size}

    def forget(self, slot: bytes) -> None:
        """Drop the event loop's copy of `slot`, which is about to be out of date."""
        self._copies.forget(slot)

    def clear(self) -> None:
        """Drop all copies."""
        self._copies.clear()
        self._blocking = None

    async def get(self, operations: Operations, key: Key, default: Any) -> Any:
        """See `NearCache.get`."""
        slot = operations.slot(key)
        connection = operations.connection
        copies = self._copies if connection is self._connection else self._copies_of(connection.engine)
        if SCOPE.get() is not None:
            await await_own_writes(operations, [slot])
        copy = copies.find_one(slot)
        if copy is None:
            outcome = await operations.read(slot)
        else:
            outcome = await operations.runner.one(ReadCopy(copies, copy), is_write=False)
        if copy is not None and outcome is copy.data:
            self._hits += 1
        else:
            self._misses += 1
            outcome = await operations.whole(slot, outcome)
            if copy is not None:
                copies.note_failure()
            if copies.wants(slot, outcome):
                operations.keep_copy(copies, slot, outcome)
        if type(outcome) is Found:
            value = operations.decode((slot, outcome))
            operations.count_hits(value is not STALE_VALUE)
            return default if value is STALE_VALUE else value
        if has_format_changed(outcome):
            return await self.get(operations, key, default)
        operations.check_miss(outcome)
        operations.count_hits(0)
        return default

    async def get_many(self, operations: Operations, keys: Iterable[Key]) -> dict[Key, Any]:
        """See `NearCache.get_many`."""
        wanted = distinct_keys(keys)
        connection = operations.connection
        slots = [operations.slot(key) for key in wanted]
        copies = self._copies if connection is self._connection else self._copies_of(connection.engine)
        if SCOPE.get() is not None:
            await await_own_writes(operations, slots)
        known = copies.find(slots)
        outcomes = await (
            _read_through(operations, copies, slots, known) if any(known) else operations.read_many(slots)
        )
        found = []
        hits_count = 0
        for key, slot, copy, read in zip(wanted, slots, known, outcomes, strict=True):
            is_large = type(read) is Found and is_root(read.salted)
            outcome = await operations.try_whole(slot, read) if is_large else read
            if copy is not None and outcome is copy.data:
                hits_count += 1
            elif copies.wants(slot, outcome):
                operations.keep_copy(copies, slot, outcome)
            if type(outcome) is Found:
                found.append((key, (slot, outcome)))
            elif has_format_changed(outcome):
                return await self.get_many(operations, wanted)
            else:
                operations.check_miss(outcome)
        self._hits += hits_count
        self._misses += len(slots) - hits_count
        if hits_count < len(known) - known.count(None):
            copies.note_failure()
        values = values_of(found, operations.decode)
        operations.count_hits(len(values), len(wanted))
        return values

    def _copies_of(self, engine: BaseEngine) -> Copies:
        blocking = self._blocking
        if blocking is None or blocking[0] is not engine:
            blocking = self._blocking = engine, Copies(*self._bounds)
        return blocking[1]


async def _read_through(
    operations: Operations, copies: Copies, slots: list[bytes], known: list[Copy | None]
) -> list[Outcome]:
    """Return the outcomes of reads of `slots`. `known` has the copy of each, or None."""
    requests: list[Request] = [
        ReadEntry(slot) if copy is None else ReadCopy(copies, copy) for slot, copy in zip(slots, known, strict=True)
    ]
    return await operations.run_many(requests, is_write=False)
