"""Sets each trap of an agent for the workers of two agents. The workload `whole` runs them amid random faults.

Checker `agent`: a dead, sleeping or greedy party harms no other. sim/product/mutants/agents.py has a mutant for each
trap.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final

from quorumcache.client import Client
from quorumcache.core.client.write_queue import WriteQueue
from quorumcache.core.config import NamespaceInfo
from quorumcache.core.model import slot_parts
from quorumcache.driver.namespace.operations import operations_of
from quorumcache.errors import CannotOpen, ConfigurationMismatch, OutcomeUnknown, Unavailable
from sim.product.plan import CLOCK_SKEW_US, OP_TIME_US
from sim.product.world.agents import SimulatedAgent
from sim.product.world.cluster import Cluster
from sim.product.world.stage import HEALING_S_MAX, Died, Stage

_SPACES: Final = (NamespaceInfo("siblings", type="siblings"), NamespaceInfo("secret", encryption="client"))
_OP_TIME_S: Final = OP_TIME_US / 1e6
#: A worker's own clock says nothing about cluster time.
_WORKER_OFFSET_US: Final = -3_600_000_000


class _Worker:
    def __init__(self, stage: Stage, agent: SimulatedAgent) -> None:
        self._stage = stage
        self.agent = agent
        self.process = stage.process(f"worker{len(stage.processes)}", _WORKER_OFFSET_US)
        self._cache: Client | None = None

    async def call[T](self, work: Callable[[Client], Awaitable[T]]) -> T:
        def begin() -> Awaitable[T]:
            self._cache = self._cache or self.agent.worker(serializer="json", strict=True)
            return work(self._cache)

        self._stage.report.result.counts["calls"] += 1
        result = await self._stage.run_in(self.process, begin)
        self._stage.report.result.counts["replies"] += 1
        return result

    async def attempt(self, work: Callable[[Client], Awaitable[object]]) -> None:
        with contextlib.suppress(Died, Unavailable, OutcomeUnknown):
            await self.call(work)

    async def insist[T](self, work: Callable[[Client], Awaitable[T]]) -> T:
        async with asyncio.timeout(HEALING_S_MAX):
            while True:
                with contextlib.suppress(Unavailable, OutcomeUnknown):
                    return await self.call(work)
                await asyncio.sleep(0.25)


async def run(stage: Stage) -> None:
    cluster = Cluster(stage, more=_SPACES)
    agents = [SimulatedAgent(cluster, partial(stage.process, f"agent{number}")) for number in range(2)]
    await cluster.recovered()
    of_sharing = _siblings_take_turns, _keys_stay_with_agent, _time_is_the_agents, _greedy_worker
    for trap in (*of_sharing, _dead_worker, _sleeping_agent):
        workers = [_Worker(stage, agents[number]) for number in (0, 0, 1)]
        for worker in workers:
            await worker.insist(lambda cache: cache.set("first", 0))
        stage.report.verdict("agent", await trap(stage, *workers))


def _is_sibling(slot: bytes) -> bool:
    return slot_parts(slot)[0] == b"siblings" and bool(slot_parts(slot)[2])


# Each trap gets two workers of one agent, and one of the other. It returns the problem that it has found.


async def _siblings_take_turns(stage: Stage, one: _Worker, other: _Worker, _distant: _Worker) -> str:
    """§6: a client object writes one sibling of a key at a time. A loss would need a read between two."""
    overlaps: list[bool] = []

    @stage.patches.around(WriteQueue, "write")
    def noting(write: Callable[..., None], core: WriteQueue, slot: bytes, *rest: Any, **named: Any) -> None:
        overlaps.append(_is_sibling(slot) and any(_is_sibling(each.slot) for each, _ in core.unwritten()))
        write(core, slot, *rest, **named)

    await asyncio.gather(*(each.insist(lambda cache: cache.siblings("k").write(1)) for each in (one, other) * 2))
    return "two siblings of one key are written at once, with the same nonce" if any(overlaps) else ""


async def _keys_stay_with_agent(stage: Stage, one: _Worker, other: _Worker, distant: _Worker) -> str:
    await one.insist(lambda cache: cache.namespace("secret").set("k", 1))
    try:
        await distant.insist(lambda cache: cache.namespace("secret").get("k"))
    except CannotOpen as error:
        return f"a worker's value is not encrypted: {error}"
    with contextlib.suppress(ConfigurationMismatch):
        await other.call(lambda _: other.agent.worker(verify=True).get("none"))
        return "a worker that asks for verify gets less"
    return ""


async def _time_is_the_agents(stage: Stage, _one: _Worker, other: _Worker, _distant: _Worker) -> str:
    off_us = await other.call(lambda cache: asyncio.sleep(0, cache.time_us - stage.world.now_us))
    return "" if abs(off_us) <= 2 * CLOCK_SKEW_US else f"a worker's cluster time is off by {off_us / 1e6:.3f} s"


async def _greedy_worker(stage: Stage, one: _Worker, other: _Worker, _distant: _Worker) -> str:
    ended: list[object] = []

    async def flood(cache: Client) -> None:
        await asyncio.gather(*(read(cache, number) for number in range(2500)))

    async def read(cache: Client, number: int) -> None:
        cache._engine.window.follow(1024, 0)
        cache._engine.window.enter(-1)  # It ignores its share.
        ended.append(await cache.get(f"none {number % 5}"))

    flooding = stage.spawn(one.attempt(flood))
    await asyncio.sleep(0.0001)
    await other.insist(lambda cache: cache.get("first"))
    count = len(ended)
    await flooding
    return "" if count < 2500 else f"a worker's read waits for all {count} of another"


async def _dead_worker(stage: Stage, one: _Worker, other: _Worker, distant: _Worker) -> str:
    def lock(cache: Client) -> Awaitable[int]:
        return cache.namespace("exact").lock("job", 2 * _OP_TIME_S, wait=5 * _OP_TIME_S, renew=True).acquire()

    await one.insist(lock)
    stage.spawn(other.attempt(lock))
    await asyncio.sleep(_OP_TIME_S / 2)
    for worker in (one, other):
        stage.kill(worker.process)
    await asyncio.sleep(_OP_TIME_S / 2)
    assert one.agent._agent is not None
    agents_own = operations_of(one.agent._agent.client.namespace("exact"))
    if agents_own.engine.knowledge.is_crowded(agents_own.slot("job")):
        return "a dead worker keeps its place in line"
    try:
        await distant.call(lock)
    except Unavailable as error:
        return f"the lock of a dead worker does not end: {error}"
    stage.kill(distant.process)
    return ""


async def _sleeping_agent(stage: Stage, one: _Worker, _other: _Worker, distant: _Worker) -> str:
    stage.pause(one.agent.process, 2 * OP_TIME_US)
    await one.attempt(lambda cache: cache.set("late", "older"))
    await distant.insist(lambda cache: cache.set("late", "newer"))
    await asyncio.sleep(2 * _OP_TIME_S)
    found = await one.insist(lambda cache: cache.get("late"))
    return "" if found == "newer" else "an agent wakes up, and sends a write that its worker has given up"
