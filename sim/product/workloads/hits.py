"""Checks that the cache is useful: the loader of an unchanged key runs a bounded number of times, also beside a liar.

All other checkers accept a miss. Each story here begins with the first call of a fresh client, direct or of an agent.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final

from quorumcache.client import Client
from quorumcache.client.loaders.get_or_set import CACHE_TIMEOUT_S, get_or_set, policy_of, read_cached
from quorumcache.client.loaders.run import BlockingLoader
from quorumcache.core.config import Configuration
from quorumcache.errors import DeadlineExceeded
from quorumcache.testing.behaviours import BEHAVIOURS
from sim.product.world.agents import SimulatedAgent
from sim.product.world.cluster import Cluster
from sim.product.world.stage import Stage

_LIES: Final = (None, "stale", "refuses-everything", "wrong-answers")
_CALLS_COUNT: Final = 10
#: The manual promises this limit for a loader that cannot be stopped.
_SLOW_RUNS_MAX: Final = 4
_SLOW_S: Final = 2.0


class _Story:
    """One key, the fresh client that loads it, and another client."""

    def __init__(self, key: str, cache: Client, other: Client) -> None:
        self._key, self._cache, self._other = key, cache, other
        self._runs_count = 0

    async def _load(self, seconds: float = 0.01, result: bytes | None = b"tea") -> bytes | None:
        self._runs_count += 1
        return await asyncio.sleep(seconds, result)

    async def _call(self, loader: Any, *, timeout: float | None = None, has_read: bool = False) -> None:
        """With `has_read`, another connection reads the key first, as the blocking driver of a `SyncClient` does."""
        own, other = self._cache._operations, self._other._operations
        policy = policy_of(600, 0, 0, timeout, CACHE_TIMEOUT_S, "load", None, 30, True).checked(own)
        read = await read_cached(other, other.slot(self._key), policy) if has_read else None
        with contextlib.suppress(DeadlineExceeded):
            await get_or_set(own, self._key, loader, policy, read)

    async def _problem(self, runs_max: int, expected: bytes | None) -> str:
        await asyncio.sleep(1)
        if (found := await self._other.get(self._key)) != expected:
            return f"{self._key} has {found!r} in place of {expected!r}, after {self._runs_count} runs of its loader"
        return "" if self._runs_count <= runs_max else f"the loader of {self._key} has run {self._runs_count} times"

    async def one_call_after_another(self, *, has_read: bool = False) -> str:
        for _ in range(_CALLS_COUNT):
            await self._call(self._load, has_read=has_read)
        return await self._problem(1, b"tea")

    async def slower_than_its_timeout(self) -> str:
        async def call(number: int) -> None:
            await asyncio.sleep(number * _SLOW_S / _CALLS_COUNT)
            await self._call(BlockingLoader(bytes, partial(self._load, _SLOW_S)), timeout=0.2)

        await self._cache.exists(self._key)  # Connecting may take longer than the timeout.
        await asyncio.gather(*map(call, range(2 * _CALLS_COUNT)))
        return await self._problem(_SLOW_RUNS_MAX, b"tea")

    async def deleted_during_a_late_run(self) -> str:
        async def load() -> bytes | None:
            await asyncio.sleep(_SLOW_S / 2)
            await self._other.delete(self._key)
            return await self._load(_SLOW_S / 2)

        await self._call(BlockingLoader(bytes, load), timeout=_SLOW_S / 4)
        return await self._problem(1, None)

    async def refreshed_to_nothing(self) -> str:
        options: dict[str, Any] = {"ttl": 600, "eagerness": 1e12, "keep_none": False, "background": True}
        for result in (b"tea", None):
            await self._cache.get_or_set(self._key, partial(self._load, result=result), **options)
            await asyncio.sleep(1)
        return await self._problem(2, None)


_STORIES: Final[dict[str, Callable[[_Story], Awaitable[str]]]] = {
    "async": _Story.one_call_after_another,
    "blocking": partial(_Story.one_call_after_another, has_read=True),
    "slow": _Story.slower_than_its_timeout,
    "deleted": _Story.deleted_during_a_late_run,
    "nothing": _Story.refreshed_to_nothing,
}


async def run(stage: Stage) -> None:
    """Play each story in both kinds of namespace, with and without an agent."""
    # A lease lasts only while its reads are less than `max_skew` apart. Other workloads make that a few round trips.
    cluster = Cluster(stage, has_real_times=True, max_skew_us=Configuration.max_skew_us)
    draw = stage.world.random("workload")
    agent, other = SimulatedAgent(cluster, partial(stage.process, "agent")), cluster.client()
    await cluster.recovered()
    await asyncio.sleep(3)  # Nodes that have just started have floors in the future.
    if (lie := draw.choice(_LIES)) is not None:
        machine = draw.choice(cluster.nodes).machine
        machine.behaviour = BEHAVIOURS[lie](machine.key.sign)

    async def play(name: str, space: str, has_agent: bool) -> None:
        cache = (agent.worker() if has_agent else cluster.client()).namespace(space)
        story = _Story(f"{name} in {space}{' by a worker' * has_agent}", cache, other.namespace(space))
        stage.report.verdict("hits", await _STORIES[name](story))

    await asyncio.gather(*itertools.starmap(play, itertools.product(_STORIES, ("default", "exact"), (False, True))))
    for node in cluster.nodes:
        node.machine.behaviour = None
