"""Opens the blocking driver in the background when lone calls are frequent, and closes it when they end."""

import asyncio
import contextlib
import logging
import random
import select
import time
from contextvars import Context
from typing import Final

from quorumcache.driver.blocking.driver import BlockingDriver
from quorumcache.driver.blocking.runner import DriverKeeper
from quorumcache.driver.runtime.base import BaseEngine
from quorumcache.driver.runtime.engine import Engine
from quorumcache.net.dialing.blocking_session import SESSION_ERRORS
from quorumcache.net.dialing.reachability import quorum_margin

#: The blocking driver opens after so many lone calls within `DRIVER_IDLE_S`. Fewer would not pay for its handshakes.
LONE_CALLS_MIN: Final = 16
#: The blocking driver closes after this time without a call. It answers pings only during calls, so this has to be
#: shorter than the time after which a node ends a silent session (net/pings.py).
DRIVER_IDLE_S: Final = 10.0
OPEN_S_MAX: Final = 5.0
TEND_EVERY_S: Final = 0.25
#: The pause between one blocking driver and the next. It doubles if a driver lasts less than `STEADY_S`, so that a node
#: that breaks sessions cannot keep the client busy with handshakes.
REOPEN_S_MIN: Final = 0.5
REOPEN_S_MAX: Final = 60.0
STEADY_S: Final = 5.0

_log: Final = logging.getLogger("quorumcache.client")


class NodeKeeper(DriverKeeper):
    """Opens and closes the blocking driver of one client in one process, with a task in the client's loop."""

    driver: BlockingDriver | None

    def __init__(self) -> None:
        super().__init__()
        self._lone_count = 0
        self._counted_since_s = 0.0
        self._open_at_s = 0.0
        self._pause_s = REOPEN_S_MIN
        self._task: asyncio.Task[None] | None = None

    def driver_for(self, main: BaseEngine) -> BlockingDriver | None:
        if (driver := self.driver) is None:
            assert isinstance(main, Engine)
            self.note_lone_call(main)
        return driver

    def close(self) -> None:
        """Do nothing, because the task ends with the client's loop."""

    def note_lone_call(self, main: Engine) -> None:
        """Count a call that could have run on a blocking driver, and open one if there are many."""
        now_s = time.monotonic()
        if now_s - self._counted_since_s > DRIVER_IDLE_S:
            self._lone_count = 0
            self._counted_since_s = now_s
        self._lone_count += 1
        is_due = self._lone_count >= LONE_CALLS_MIN and now_s >= self._open_at_s and self._task is None
        if is_due and main.is_open and not main.is_copied and hasattr(select, "poll"):
            self._lone_count = 0
            with contextlib.suppress(RuntimeError):  # The client was closed just now.
                main.loop.call_soon_threadsafe(self._begin, main, context=Context())

    def _begin(self, main: Engine) -> None:
        away = {node for node, link in main.links.items() if not link.up}
        has_addresses = all(link.peer for link in main.links.values() if link.up)
        if self._task is None and main.is_open and has_addresses and quorum_margin(main.configuration, away) >= 0:
            self._task = main.loop.create_task(self._keep(main), name="keeping the blocking driver")

    async def _keep(self, main: Engine) -> None:
        driver = BlockingDriver(main)
        began_s = time.monotonic()
        try:
            async with asyncio.timeout(OPEN_S_MAX):
                await driver.open()
            began_s = time.monotonic()
            self.driver = driver
            await self._tend(driver)
        except* SESSION_ERRORS as errors:
            _log.debug("calls run in the event loop, because a second session failed: %r", errors.exceptions[0])
        finally:
            self.driver = None
            driver.is_retired = True
            if not driver.is_in_use:
                driver.close()
            await driver.engine.stop()
            if driver.engine.has_begun:
                main.take_findings(driver.engine)
            now_s = time.monotonic()
            self._pause_s = REOPEN_S_MIN if now_s - began_s >= STEADY_S and self.calls_count else self._pause_s
            self._open_at_s = now_s + self._pause_s * (0.5 + random.random() / 2)
            self._pause_s = min(2 * self._pause_s, REOPEN_S_MAX)
            self._task = None

    async def _tend(self, driver: BlockingDriver) -> None:
        """Return when the driver is retired, and no call uses it."""
        calls_count = self.calls_count
        used_s = time.monotonic()
        while not driver.is_retired or driver.is_in_use:
            await asyncio.sleep(TEND_EVERY_S)
            if calls_count != self.calls_count:
                calls_count = self.calls_count
                used_s = time.monotonic()
            if not driver.is_current or time.monotonic() - used_s > DRIVER_IDLE_S:
                driver.is_retired = True
            elif driver.has_unsent:
                self.callers.append(None)
                if len(self.callers) == 1:
                    driver.flush_sessions()
                self.callers.pop()
