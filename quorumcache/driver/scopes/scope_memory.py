"""The reads and writes that a scope remembers.

Several tasks and threads may use one scope. Each event in it gets a *tick*, a rising number. A read may be used again
only if it began after the last barrier, and after the end of the scope's last write of its slot.
"""

import asyncio
import math
import threading
from collections.abc import Hashable, Iterable, Mapping
from concurrent.futures import Future
from itertools import count
from typing import Final, NamedTuple

from quorumcache.core.client.outcome import Found, Outcome
from quorumcache.core.config import Configuration
from quorumcache.core.model import header_expires_at
from quorumcache.driver.namespace.operations import Operations
from quorumcache.driver.runtime.base import BaseEngine
from quorumcache.driver.runtime.clock import now_us

#: A read is used for this long after it began. Any longer, and races of code that reads before it writes get likely.
AGE_US_MAX: Final = 50_000
#: If the nodes are distant, it is used for so many round trips instead, up to the second limit.
AGE_ROUND_TRIPS: Final = 3
DISTANT_AGE_US_MAX: Final = 1_000_000
#: After so many calls from memory in a row, a read asks the nodes. A task that polls would block its event loop.
RECALLS_MAX: Final = 1000
#: A scope forgets its reads when it has so many slots, or values of this size.
SLOTS_MAX: Final = 8192
BYTES_MAX: Final = 32 << 20
#: After so many deferred keys, or values of this size, the next write waits for them.
DEFERRED_KEYS_MAX: Final = 512
DEFERRED_BYTES_MAX: Final = 16 << 20


class CallOrigin(NamedTuple):
    """When a read or write began, and through which engine and epoch."""

    tick: int
    began_us: int
    engine: BaseEngine
    configuration: Configuration


class Deferred:
    """One call whose writes nobody has waited for. `outcomes` has the outcome of a later read of each slot."""

    def __init__(self, origin: CallOrigin, outcomes: dict[bytes, Outcome]) -> None:
        self.origin = origin
        self.outcomes = outcomes
        self.ended: Future[None] = Future()
        self.ended.set_running_or_notify_cancel()  # So no waiter can cancel it.
        self.ended_tick: float = math.inf
        #: How many waits for deferred writes had begun when this one was added.
        self.waits_count = -1
        #: The task, which the event loop does not keep.
        self.task: object = None

    @property
    def is_running(self) -> bool:
        """Whether the writes have not ended."""
        return self.ended_tick == math.inf


class Series:
    """The reads of one client that may share a confirmation. `first` are the slots of the first call."""

    def __init__(self, origin: CallOrigin, first: set[bytes], beginnings: list[Hashable]) -> None:
        self.origin = origin
        self.first = first
        self.beginnings = beginnings
        self.is_confirmed = self.has_more = False
        #: The recent slots that it has read or confirmed.
        self.ahead: set[bytes] = set()
        #: The slots whose copies were not confirmed. The next read fetches them too.
        self.changed: list[bytes] = []


class ScopeMemory:
    """The reads and writes of a scope, and of the scopes inside it."""

    def __init__(self) -> None:
        self.series: dict[BaseEngine, Series] = {}
        self.barrier_tick = 0
        self._ticks = count(1)
        self._reads: dict[bytes, tuple[CallOrigin, Outcome]] = {}
        #: Slot -> the end of the last write that was not deferred.
        self._written: dict[bytes, int] = {}
        #: Slot -> its last deferred write.
        self._deferred: dict[bytes, Deferred] = {}
        self._running: list[Deferred] = []
        self._bytes = self._recalls_count = self._waits_count = self._running_keys_count = self._running_bytes = 0
        #: Guards the tables of writes. Reads need no lock, because a lost one is only repeated.
        self._lock = threading.RLock()

    def forget(self) -> None:
        """Let all further reads ask the nodes."""
        with self._lock:
            running = {slot: each for slot, each in self._deferred.items() if each.is_running}
            self.barrier_tick = next(self._ticks)
            self._reads = {}
            self._written = {}
            self._deferred = running
            self._bytes = 0

    def origin(self, operations: Operations) -> CallOrigin:
        """Return the origin of a read or write that begins now."""
        if self._bytes > BYTES_MAX or len(self._reads) + len(self._written) + len(self._deferred) > SLOTS_MAX:
            self.forget()
        self._recalls_count, engine = 0, operations.main.engine
        return CallOrigin(next(self._ticks), now_us(), engine, engine.configuration)

    def is_current(self, origin: CallOrigin, engine: BaseEngine, after_us: int = 0) -> bool:
        """Return whether a read through `engine` may use the results of `origin`, even `after_us` from now."""
        age_us = now_us() + after_us - origin.began_us
        is_young = age_us < AGE_US_MAX or age_us < min(AGE_ROUND_TRIPS * engine.recent.trip_us, DISTANT_AGE_US_MAX)
        is_recent = is_young and origin.tick > self.barrier_tick
        # Another client may have other rights, and another epoch may have revoked a writer.
        return is_recent and origin.engine is engine and origin.configuration is engine.configuration

    # --- reads ---

    def recall(self, operations: Operations, slots: Iterable[bytes], after_us: int = 0) -> dict[bytes, Outcome]:
        """Return the outcomes for those of `slots` that need no read, even `after_us` from now."""
        self._recalls_count += 1
        if self._recalls_count > RECALLS_MAX:
            return {}
        engine = operations.main.engine
        known = {}
        for slot in slots:
            if (last := self._last_of(slot)) is None or not self.is_current(last[0], engine, after_us):
                continue
            if not _has_expired(operations, last[1]):
                known[slot] = last[1]
        return known

    def _last_of(self, slot: bytes) -> tuple[CallOrigin, Outcome] | None:
        last = self._reads.get(slot)
        deferred = self._deferred.get(slot)
        if deferred is not None and (last is None or last[0].tick < deferred.ended_tick):
            last = None if (own := deferred.outcomes.get(slot)) is None else (deferred.origin, own)
        return last if last is not None and last[0].tick > self._written.get(slot, 0) else None

    def keep(self, origin: CallOrigin, outcomes: Mapping[bytes, Outcome], size_bytes: int) -> None:
        """Keep the outcomes of reads, unless they are too many. `size_bytes` is that of their values."""
        if len(outcomes) <= SLOTS_MAX and size_bytes <= BYTES_MAX:
            self._bytes += size_bytes
            self._reads.update({slot: (origin, outcome) for slot, outcome in outcomes.items()})

    # --- writes ---

    def note_written(self, slots: Iterable[bytes]) -> None:
        """Note the end of writes that were not deferred, even if they have failed."""
        with self._lock:
            self._written.update(dict.fromkeys(slots, next(self._ticks)))
            if len(self._written) > SLOTS_MAX:
                self.forget()

    def _last_writes(self, slots: Iterable[bytes]) -> list[Deferred]:
        return [each for each in dict.fromkeys(map(self._deferred.get, slots)) if each and each.is_running]

    @property
    def has_running(self) -> bool:
        """Whether a deferred write has not ended."""
        return any(each.is_running for each in self._running)

    @property
    def is_full(self) -> bool:
        """Whether a further deferred write has to wait for the others."""
        return self._running_keys_count >= DEFERRED_KEYS_MAX or self._running_bytes >= DEFERRED_BYTES_MAX

    def add(self, deferred: Deferred, size_bytes: int) -> list[Deferred]:
        """Add a write that is about to begin. Return the writes that it has to follow."""
        with self._lock:
            earlier = self._last_writes(deferred.outcomes)
            self._running.append(deferred)
            self._deferred.update(dict.fromkeys(deferred.outcomes, deferred))
            deferred.waits_count = self._waits_count
            self._running_keys_count += len(deferred.outcomes)
            self._running_bytes += size_bytes
            self._bytes += size_bytes
        return earlier

    def is_replaced(self, slot: bytes, deferred: Deferred) -> bool:
        """Return whether a later write makes that of `slot` needless. Each waiter for `deferred` awaits it too."""
        last = self._deferred.get(slot, deferred)
        is_of_same_client = last.origin.engine is deferred.origin.engine  # Another one may have another cluster.
        return last is not deferred and is_of_same_client and last.waits_count == deferred.waits_count

    def end(self, deferred: Deferred, *, has_failed: bool) -> None:
        """Note the end of a deferred write. Any thread may call this."""
        if has_failed:
            deferred.outcomes = {}
        deferred.ended_tick = next(self._ticks)
        deferred.ended.set_result(None)

    def awaited(self, slots: Iterable[bytes]) -> list[Deferred]:
        """Do `running` for the last writes of `slots`."""
        if not self._deferred:
            return []
        with self._lock:
            writes = self._last_writes(slots)
            self._waits_count += bool(writes)
            return writes

    def running(self) -> list[Deferred]:
        """Return the deferred writes that have not ended, for a caller that will wait for them."""
        with self._lock:
            self._waits_count += 1
            self._running = [each for each in self._running if each.is_running]
            if not self._running:
                self._running_keys_count = self._running_bytes = 0
            return list(self._running)


async def ended(writes: Iterable[Deferred]) -> None:
    """Return when `writes` have ended. This works in any event loop."""
    for each in writes:
        if each.is_running:
            await asyncio.wrap_future(each.ended)


def _has_expired(operations: Operations, outcome: Outcome) -> bool:
    return type(outcome) is Found and 0 < header_expires_at(outcome.header) <= operations.cluster_us()
