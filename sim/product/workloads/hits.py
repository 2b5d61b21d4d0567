"""Checks that the cache is useful: the loader of an unchanged key runs a bounded number of times, also beside a liar.

All other checkers accept a miss. Each story here begins with the first call of a fresh client, direct or of an agent.
At the end, the hits and misses that clients and agent have counted are compared with those that programs have seen.

Checker `hits`: the loader of an unchanged key runs once, or four times if it is slower than its timeout.
"""

import asyncio
import contextlib
import itertools
import random
from collections import Counter
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final

from quorumcache.client import Client
from quorumcache.client.loaders.get_or_set import CACHE_TIMEOUT_S, get_or_set, policy_of, read_cached
from quorumcache.client.loaders.run import BlockingLoader
from quorumcache.core.config import Configuration
from quorumcache.driver.namespace.operations import operations_of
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
        self._key = key
        self._cache = cache
        self._other = other
        self._runs_count = 0

    async def _load(self, seconds: float = 0.01, result: bytes | None = b"tea") -> bytes | None:
        self._runs_count += 1
        return await asyncio.sleep(seconds, result)

    async def _call(self, loader: Any, *, timeout: float | None = None, has_read: bool = False) -> None:
        """With `has_read`, another connection reads the key first, as the blocking driver of a `SyncClient` does."""
        own = operations_of(self._cache)
        other = operations_of(self._other)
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


async def _look_up(cache: Client, name: str, draw: random.Random) -> Counter[str]:
    """Ask for keys in each way that a program has, between writes. Return the hits and misses that it has seen."""
    seen = Counter[str]()
    keys = [f"{name} {number}" for number in range(6)]
    readers: list[Any] = [cache, cache.near(), cache.near(staleness=1)]

    async def load() -> bytes:
        seen.update(hits=-1, misses=1)
        return b"tea"

    async def step() -> None:
        key = draw.choice(keys)
        reader = draw.choice(readers)
        match draw.randrange(6):
            case 0:
                await (cache.set(key, b"tea", ttl=draw.choice((0.5, 600))) if draw.randrange(2) else cache.delete(key))
            case 1:
                await cache.exists(key)
            case 2:
                await cache.get_or_set(key, load, 600, eagerness=draw.choice((0, 1e12)))
                seen["hits"] += 1
                await asyncio.sleep(1)  # The next call would share the result that is still being stored.
            case 3:
                found = await reader.get_many(asked := draw.sample(keys, 3))
                seen.update(hits=len(found), misses=len(asked) - len(found))
            case _:
                seen["misses" if await reader.get(key) is None else "hits"] += 1

    for _ in range(_CALLS_COUNT):
        async with cache.scope(defer_writes=draw.random() < 0.5) if draw.randrange(3) else contextlib.nullcontext():
            for _ in range(5):
                await step()
    return seen


async def _compare_counts(stage: Stage, cluster: Cluster) -> None:
    """Let a direct client and two workers look keys up. Their own counts have to agree, and so do their agent's."""
    agent = SimulatedAgent(cluster, partial(stage.process, "counting agent"))
    draw = stage.world.random("counts")
    of_workers = Counter[str]()

    async def compare(who: str, client: Client, seen: Counter[str]) -> None:
        counted = Counter({event: client.counts[event] for event in ("hits", "misses")})
        stage.report.verdict("hits", "" if counted == seen else f"{who} has counted {counted} in place of {seen}")

    for number, space in enumerate(("default", "exact", "default")):
        cache = (agent.worker() if number else cluster.client()).namespace(space)
        await compare(f"client {number}", cache, seen := await _look_up(cache, f"counted {number}", draw))
        of_workers.update(seen if number else {})
        await cache.close()
    await asyncio.sleep(1)
    assert agent.client is not None
    await stage.run_in(agent.process, partial(compare, "the agent", agent.client, of_workers))


async def run(stage: Stage) -> None:
    """Play each story in both kinds of namespace, with and without an agent."""
    # A lease lasts only while its reads are less than `max_skew` apart. Other workloads make that a few round trips.
    cluster = Cluster(stage, has_real_times=True, max_skew_us=Configuration.max_skew_us)
    draw = stage.world.random("workload")
    agent = SimulatedAgent(cluster, partial(stage.process, "agent"))
    other = cluster.client()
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
    await _compare_counts(stage, cluster)
    for node in cluster.nodes:
        node.machine.behaviour = None
