"""Limits how many loaders run in the background or during an outage, and reports the errors that no caller gets.

During an outage every key looks missing. Without a limit, the database would get all reads at once.
"""

import asyncio
import logging
import math
import time
from collections import Counter, OrderedDict
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any, Final

from quorumcache.driver.loaders.single_flight import SharedCall
from quorumcache.errors import Unavailable

#: The default of the client's setting `outage_loaders_max`.
OUTAGE_LOADERS_MAX: Final = 16
#: The limit applies for this long after each read without a certain answer.
OUTAGE_S: Final = 1.0
#: How long a loader waits for its permit.
LOADER_WAIT_S_MAX: Final = 30.0
#: The time between two warnings in the log.
WARNING_INTERVAL_S: Final = 60.0
#: The most loaders of one client that run with `background=True` at a time.
BACKGROUND_RUNS_MAX: Final = 32
#: The log gets so many hidden errors of each type in each `WARNING_INTERVAL_S`.
LOGGED_ERRORS_MAX: Final = 10

_log = logging.getLogger("quorumcache.client")


class LoaderLimit:
    """The loaders of one connection that run in the background, or that run or wait during an outage."""

    def __init__(self, running_max: int) -> None:
        self.running_max = running_max
        self.counts = {"outage_loads": 0, "outage_loads_refused": 0}
        self.run_counts = {"loader_errors_hidden": 0, "refreshes_skipped": 0}
        #: The background runs that have not ended.
        self.background: set[object] = set()
        self._logged: Counter[type[Exception]] = Counter()
        self._running: set[asyncio.Event] = set()
        self._waiting: OrderedDict[asyncio.Event, None] = OrderedDict()
        self._outage_end_s = self._next_warning_s = self._logged_until_s = -math.inf

    @property
    def has_background_room(self) -> bool:
        """Whether a further background run may begin."""
        return len(self.background) < BACKGROUND_RUNS_MAX

    def note_hidden(self, call: SharedCall[Any], error: Exception) -> None:
        """Count and log an error of `call` that a caller does not get. All callers of one call count once."""
        if (kind := type(error)) in call.hidden:
            return
        call.hidden += (kind,)
        self.run_counts["loader_errors_hidden"] += 1
        if time.monotonic() >= self._logged_until_s:
            self._logged_until_s, self._logged = time.monotonic() + WARNING_INTERVAL_S, Counter()
        self._logged[kind] += 1
        if self._logged[kind] <= LOGGED_ERRORS_MAX:
            _log.warning("a load has failed with %s, so the cache gets no fresh value", kind.__name__, exc_info=error)

    def note_outage(self) -> None:
        """Record that a read could not tell whether its key has a value."""
        self._outage_end_s = time.monotonic() + OUTAGE_S

    @asynccontextmanager
    async def admit(self, permit: asyncio.Event) -> AsyncIterator[None]:
        """Enter when a loader may run: at once, unless there is an outage. Raises Unavailable if that takes too long.

        `permit` is set when the loader may run. If other code sets it earlier, the loader runs despite the limit.
        """
        if time.monotonic() >= self._outage_end_s:
            yield
            return
        self._warn()
        self._waiting[permit] = None
        try:
            self._start_next()
            await self._wait(permit)
            self.counts["outage_loads"] += 1
            yield
        finally:
            self._waiting.pop(permit, None)
            self._running.discard(permit)
            self._start_next()

    def _start_next(self) -> None:
        while self._waiting and len(self._running) < self.running_max:
            permit, _ = self._waiting.popitem(last=False)
            self._running.add(permit)
            permit.set()

    async def _wait(self, permit: asyncio.Event) -> None:
        try:
            async with asyncio.timeout(LOADER_WAIT_S_MAX):
                await permit.wait()
        except TimeoutError:
            self.counts["outage_loads_refused"] += 1
            raise Unavailable(
                f"too few nodes answer, so only {self.running_max} loaders run at a time, and this one got no turn "
                f"within {LOADER_WAIT_S_MAX:g} s: try again later, or give the client a higher outage_loaders_max"
            ) from None

    def _warn(self) -> None:
        if time.monotonic() >= self._next_warning_s:
            self._next_warning_s = time.monotonic() + WARNING_INTERVAL_S
            _log.warning(
                "too few nodes answer, so loaders run for keys that may be in the cache, at most %d at a time: check "
                "the cluster with `quorumcache status`",
                self.running_max,
            )
