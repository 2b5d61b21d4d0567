"""Chooses the driver for each short call of a `SyncClient`.

A call that is alone runs on the blocking driver, if that is open. All other calls run in the event loop, which sends
those of several threads in one batch. The blocking driver opens in the background when calls are frequent, and closes
when they end. No call ever waits for it.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import random
import select
import time
from collections.abc import Callable, Coroutine
from contextvars import Context
from typing import Any, Final, TypeVar

from quorumcache.client.client import Client
from quorumcache.client.sync.driver import BlockingDriver
from quorumcache.client.sync.loop_thread import LoopThread
from quorumcache.client.sync.runner import Interrupted, client_on
from quorumcache.driver.runtime.engine import Engine
from quorumcache.driver.runtime.process import this_process
from quorumcache.net.blocking_session import SESSION_FAULTS
from quorumcache.net.reachability import quorum_margin

T = TypeVar("T")

#: The blocking driver opens after so many lone calls within a second. Fewer would not pay for its handshakes.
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


class Dispatcher:
    """Runs the calls of one `SyncClient`. The clients from its `namespace` method share the drivers."""

    def __init__(self, client: Client, thread: LoopThread, keepers: dict[int, Keeper] | None = None) -> None:
        self._client = client
        self._connection = client._operations.connection
        self.thread = thread
        self._keepers = {} if keepers is None else keepers  # By process.
        self._on_driver: tuple[BlockingDriver, Client] | None = None

    def of(self, client: Client) -> Dispatcher:
        """Return the dispatcher for a client with other settings, over the same connection."""
        return Dispatcher(client, self.thread, self._keepers)

    @property
    def keeper(self) -> Keeper:
        """The keeper of this process."""
        process = this_process()
        return self._keepers.get(process) or self._keepers.setdefault(process, Keeper())

    def run(self, call: Callable[[Client], Coroutine[Any, Any, T]]) -> T:
        """Return the result of `call(client)`. It may await nothing but the operations of `client`."""
        keeper, main = self.keeper, self._connection.engine
        callers = keeper.callers
        try:
            callers.append(None)
            # An operation or a loader in the loop has to know of this call: a write may have to wait behind an earlier
            # write whose caller has left, or overtake the loader.
            if len(callers) == 1 and main.window.is_idle and not main.loads and not main.knowledge.is_releasing:
                driver = keeper.driver
                if driver is None:
                    keeper.note_lone_call(main)
                elif asyncio._get_running_loop() is not main.loop:
                    try:
                        driver.is_in_use = True
                        if driver.is_ready():
                            keeper.calls_count += 1
                            return self._run_on(driver, call)
                    finally:
                        if not driver.is_orderly:
                            driver.is_retired = True
                        driver.is_in_use = False
            return self.thread.run(call(self._client))
        finally:
            callers.pop()

    def _run_on(self, driver: BlockingDriver, call: Callable[[Client], Coroutine[Any, Any, T]]) -> T:
        on_driver = self._on_driver
        if on_driver is None or on_driver[0] is not driver:
            on_driver = self._on_driver = driver, client_on(driver, self._client, self.thread.run)
        driver.limit_us = math.inf
        try:
            call(on_driver[1]).send(None)
        except StopIteration as end:
            value: T = end.value
            return value
        except Interrupted as interrupted:
            raise interrupted.fault from interrupted.fault.__cause__
        finally:
            if not driver.engine.has_begun:
                driver.main.take_findings(driver.engine)
            if driver.main.closed and not driver.engine.has_begun:
                driver.close()  # The keeper has left, or will find the driver in use.
        raise AssertionError("a call on the blocking driver awaited something else than an operation")


class Keeper:
    """Opens and closes the blocking driver of one client in one process, with a task in the client's loop."""

    def __init__(self) -> None:
        self.driver: BlockingDriver | None = None
        #: One item for each short call that is running. Only a thread that finds itself alone may use the driver. This
        #: is no lock, because an interrupt could leave a lock held.
        self.callers: list[None] = []
        #: The calls that ran on a blocking driver.
        self.calls_count = 0
        self._lone_count, self._counted_since_s = 0, 0.0
        self._open_at_s, self._pause_s = 0.0, REOPEN_S_MIN
        self._task: asyncio.Task[None] | None = None

    def note_lone_call(self, main: Engine) -> None:
        """Count a call that could have run on a blocking driver, and open one if there are many."""
        now_s = time.monotonic()
        if now_s - self._counted_since_s > 1.0:
            self._lone_count, self._counted_since_s = 0, now_s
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
        driver, began_s = BlockingDriver(main), time.monotonic()
        try:
            async with asyncio.timeout(OPEN_S_MAX):
                await driver.open()
            began_s, self.driver = time.monotonic(), driver
            await self._tend(driver)
        except* SESSION_FAULTS as faults:
            _log.debug("calls run in the event loop, because a second session failed: %r", faults.exceptions[0])
        finally:
            self.driver, driver.is_retired = None, True
            if not driver.is_in_use:
                driver.close()
            await driver.engine.stop()
            if driver.engine.has_begun:
                main.take_findings(driver.engine)
            now_s = time.monotonic()
            self._pause_s = REOPEN_S_MIN if now_s - began_s >= STEADY_S and self.calls_count else self._pause_s
            self._open_at_s = now_s + self._pause_s * (0.5 + random.random() / 2)
            self._pause_s, self._task = min(2 * self._pause_s, REOPEN_S_MAX), None

    async def _tend(self, driver: BlockingDriver) -> None:
        """Return when the driver is retired, and no call uses it."""
        calls_count, used_s = self.calls_count, time.monotonic()
        while not driver.is_retired or driver.is_in_use:
            await asyncio.sleep(TEND_EVERY_S)
            if calls_count != self.calls_count:
                calls_count, used_s = self.calls_count, time.monotonic()
            if not driver.is_current or time.monotonic() - used_s > DRIVER_IDLE_S:
                driver.is_retired = True
            elif driver.has_unsent:
                self.callers.append(None)
                if len(self.callers) == 1:
                    driver.flush_sessions()
                self.callers.pop()
