"""The figures of INFO that only the nodes know: the keys of each database, and the memory that they take.

A gateway asks only when INFO wants a figure, and keeps the answer for later calls.
"""

import asyncio
import heapq
import logging
import math
import statistics
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Final, Literal, NamedTuple

from quorumcache.core.client.outcome import Found
from quorumcache.core.config import Configuration
from quorumcache.core.model import header_expires_at
from quorumcache.driver.pipeline import run_pipeline
from quorumcache.driver.runtime.requests import ReadSlot
from quorumcache.errors import QuorumCacheError, Unavailable
from quorumcache.net.statuses import number_of, survey
from quorumcache.redis_store.database import STRING, Database
from quorumcache.redis_store.errors import ErrorReply
from quorumcache.redis_store.listings import DatabaseListing, listings_of, stored_keys

#: A measurement is repeated at the earliest after this many times its duration, and after these times.
MEASURING_REST_FACTOR: Final = 20
KEYS_REST_S_MIN: Final = 1.0
MEMORY_REST_S_MIN: Final = 10.0
#: INFO waits for a measurement until it has run this long.
MEASURING_WAIT_S: Final = 0.5
#: Listings have no expiry times. So this many keys of each database are read, or fewer if their values are large.
EXPIRY_SAMPLE: Final = 256
_EXPIRY_SAMPLE_BYTES_MAX: Final = 4 << 20
_EXPIRY_READS_MAX: Final = 16
_STATUS_TIMEOUT_S: Final = 2.0
_LOG: Final = logging.getLogger(__name__)


class Measured[T]:
    """The last result of `measure`. `what` names it in the log."""

    def __init__(self, what: str, measure: Callable[[], Awaitable[T]], rest_s_min: float) -> None:
        self.value: T | None = None
        self._what = what
        self._measure = measure
        self._rest_s_min = rest_s_min
        self._task: asyncio.Task[None] | None = None
        self._began_s = self._next_s = self._value_s = 0.0
        self._has_failed = False

    @property
    def age_s(self) -> int:
        """How long ago the measurement of `value` began, or -1 if there is no value."""
        return -1 if self.value is None else int(time.monotonic() - self._value_s)

    async def refresh(self) -> None:
        """Begin a measurement if one is due. Wait briefly for the count, which continues in the background."""
        if self._task is None and time.monotonic() >= self._next_s:
            self._began_s = time.monotonic()
            self._task = asyncio.create_task(self._run(), name=f"measuring {self._what}")
        if self._task is not None and (wait_s := self._began_s + MEASURING_WAIT_S - time.monotonic()) > 0:
            await asyncio.wait([self._task], timeout=wait_s)

    async def stop(self) -> None:
        """Abandon a measurement, and begin no other."""
        task, self._next_s = self._task, math.inf
        if task is not None:
            task.cancel()
            await asyncio.wait([task])

    async def _run(self) -> None:
        rest_s = self._rest_s_min
        try:
            self.value, self._value_s, self._has_failed = await self._measure(), self._began_s, False
        except (ErrorReply, QuorumCacheError) as error:
            if not self._has_failed:
                _LOG.warning("INFO cannot renew %s: %s", self._what, error)
            self._has_failed = True
        finally:
            self._task = None
        took_s = time.monotonic() - self._began_s
        # A failure mostly takes long because it waits, which costs the nodes nothing.
        self._next_s = time.monotonic() + max(rest_s, took_s * (1 if self._has_failed else MEASURING_REST_FACTOR))


@dataclass(slots=True)
class KeyCount:
    """The keys of one database. The last two fields are estimates if it has more than `EXPIRY_SAMPLE` keys."""

    keys_count: int = 0
    expiring_count: float = 0
    #: The sum of the times to live.
    lifetimes_ms: float = 0


async def count_keys(databases: Sequence[Database]) -> dict[int, KeyCount]:
    """Return the counts of the databases that have keys, by number. Each namespace is listed once."""
    by_namespace: dict[str, list[DatabaseListing]] = {}
    for database in databases:
        for listing in listings_of(database):
            by_namespace.setdefault(listing.space.namespace, []).append(listing)
    found: dict[int, KeyCount] = {}
    for listings in by_namespace.values():
        counts = [0] * len(listings)
        samples = [list[bytes]() for _ in listings]
        async for stored in stored_keys(listings[0].space, b""):
            for at, listing in enumerate(listings):
                if keys := await listing.live([key for key in stored if key.startswith(listing.prefix)]):
                    counts[at] += len(keys)
                    samples[at] = heapq.nsmallest(EXPIRY_SAMPLE, samples[at] + keys, key=hash)
        for listing, count, sample in zip(listings, counts, samples, strict=True):
            if count:
                total = found.setdefault(listing.part.number, KeyCount())
                total.keys_count += count
                if lifetimes_ms := await _lifetimes_ms(listing, sample):
                    total.expiring_count += count * sum(map(bool, lifetimes_ms)) / len(lifetimes_ms)
                    total.lifetimes_ms += count * statistics.fmean(lifetimes_ms)
    return found


async def _lifetimes_ms(listing: DatabaseListing, keys: list[bytes]) -> list[int]:
    """Return the times to live of some of `keys`, with 0 for a key that does not expire."""
    part = listing.part
    lifetimes_ms = []
    read_bytes = 0
    slots = [part.string_slot(key) if listing.kind == STRING else part.probe_slot(listing.kind, key) for key in keys]
    while slots and read_bytes < _EXPIRY_SAMPLE_BYTES_MAX:
        some = slots[:_EXPIRY_READS_MAX]
        slots = slots[_EXPIRY_READS_MAX:]
        for outcome in await run_pipeline(listing.space, [ReadSlot(slot) for slot in some]):
            if isinstance(outcome, Found):
                at_ms = header_expires_at(outcome.header) // 1000
                read_bytes = read_bytes + len(outcome.salted)
                lifetimes_ms.append(at_ms and max(1, at_ms - part.now_ms))
    return lifetimes_ms


class MemoryUse(NamedTuple):
    """The memory that one copy of all entries takes, and may take."""

    used_bytes: int
    limit_bytes: int


async def measure_memory(configuration: Configuration) -> MemoryUse:
    """Return the memory of the cluster. Each shard counts as at its median node, so a liar cannot falsify it."""
    reports = await survey(configuration, timeout_s=_STATUS_TIMEOUT_S)
    statuses = {report.node.index: report.status for report in reports if report.status is not None}
    reporters = ([node for node in group.members if node in statuses] for group in configuration.shard_groups)
    quorums = [nodes for nodes in reporters if len(nodes) >= configuration.q]
    if not quorums:
        raise Unavailable(f"only {len(statuses)} nodes report their status")

    def total(name: Literal["bytes_used", "bytes_max"]) -> int:
        counts = configuration.shard_counts
        shards = (statistics.median_low(number_of(statuses[x], name) / counts[x] for x in nodes) for nodes in quorums)
        return round(statistics.fmean(shards) * configuration.shards)

    return MemoryUse(total("bytes_used"), total("bytes_max"))
