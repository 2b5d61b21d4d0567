"""Lets a simulated test make calls as a Python application would, in processes that may crash during a call.

`Programs` keeps three simulated processes, each with a real `Client`. It runs each call in one of them, and replaces
those that were killed. `until_done` retries an administrator's command until it succeeds.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from quorumcache.client import Client
from quorumcache.errors import OutcomeUnknown, QuorumCacheError, Unavailable
from sim.machines.process import Process
from sim.product.world.cluster import Cluster
from sim.product.world.stage import HEALING_S_MAX, USER_PATIENCE_S, Died, Stage

_COUNT: Final = 3


async def until_done[T](stage: Stage, name: str, work: Callable[[], Awaitable[T]]) -> T:
    """Run an administrator's command in a new process each time, until it succeeds. Raises TimeoutError."""
    async with asyncio.timeout(2 * HEALING_S_MAX):
        while True:
            stage.endanger(process := stage.process(name))
            try:
                result = await stage.run_in(process, work)
            except (Died, QuorumCacheError) as error:
                stage.report.event(f"the {name} fails: {error!r}")
                await asyncio.sleep(0.5)
            else:
                return result


class Programs[S]:
    """Three processes. A dead one is replaced. `setup` runs in each, and returns the objects that its calls use."""

    def __init__(self, cluster: Cluster, setup: Callable[[Client], S]) -> None:
        self._cluster = cluster
        self._stage = cluster.stage
        self._setup = setup
        self._draw = self._stage.world.random("programs")
        self._states: dict[Process, S] = {}
        self._started_count = 0
        self._running = [self._start() for _ in range(_COUNT)]

    async def call(self, work: Callable[[S], Awaitable[object]], *, patience_s: float | None = USER_PATIENCE_S) -> None:
        """Run `work` in any process, which may fail meanwhile. Return when `work` has ended or failed, or is late."""

        async def attempt() -> None:
            try:
                await self._run(work)
            except (Died, Unavailable, OutcomeUnknown) as error:
                self._stage.report.event(f"a call fails: {error!r}")

        await asyncio.wait([self._stage.spawn(attempt())], timeout=patience_s)

    async def insist[T](self, work: Callable[[S], Awaitable[T]]) -> T:
        """Repeat `work` until it succeeds, and return its result. Raises TimeoutError."""
        async with asyncio.timeout(HEALING_S_MAX):
            while True:
                try:
                    return await self._run(work)
                except (Died, Unavailable, OutcomeUnknown) as error:
                    self._stage.report.event(f"a call fails, and is repeated: {error!r}")
                    await asyncio.sleep(0.5)

    def scale_down(self) -> None:
        """Kill all processes except one, and do not replace them."""
        while len(self._running) > 1:
            self._stage.kill(self._running.pop())

    def scale_up(self) -> None:
        """Start the processes again that `scale_down` has removed."""
        while len(self._running) < _COUNT:
            self._running.append(self._start())

    async def _run[T](self, work: Callable[[S], Awaitable[T]]) -> T:
        self._running = [self._start() if each.is_dead else each for each in self._running]
        process = self._draw.choice([each for each in self._running if not each.is_paused] or self._running)
        self._stage.endanger(process)
        self._stage.report.result.counts["calls"] += 1

        def begin() -> Awaitable[T]:
            if process not in self._states:
                self._states[process] = self._setup(self._cluster.client())
            return work(self._states[process])

        result = await self._stage.run_in(process, begin)
        self._stage.report.result.counts["replies"] += 1
        return result

    def _start(self) -> Process:
        self._started_count += 1
        return self._stage.process(f"python{self._started_count}")
