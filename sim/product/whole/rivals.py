"""Ends some runs with many writers of one exact key. Each of them has to be served, and no call may fail.

That needs the product's real time limits, so this part has a cluster of its own.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final

from quorumcache.client import Client, Transaction
from quorumcache.errors import QuorumCacheError
from quorumcache.testing.behaviours import LyingFloor
from sim.machines.process import Process
from sim.product.world.cluster import Cluster
from sim.product.world.stage import Stage
from sim.protocol.adversary.catalogue import DRAWN_BEHAVIOURS

_Call = Callable[[Client], Awaitable[object]]

_BURST_COUNT: Final = 16
#: Each message from or to a node, or a client of a burst, takes so much longer. No round trip exceeds 400 ms.
_NODE_DISTANCES_US: Final = (0, 0, 60_000, 115_000)
_CLIENT_DISTANCES_US: Final = (0, 30_000, 60_000)
_STEADY_COUNT: Final = 3
#: The steady writers make so many calls together.
_STEADY_CALLS: Final = 30
#: The least served of them has to get this share of the calls of the most served one.
_FAIRNESS_MIN: Final = 0.4
#: The time that a slow transaction works between its read and its commit.
_WORK_S: Final = 0.3


async def _update(cache: Client) -> None:
    await cache.update("sum", lambda old: b"%d" % (int(old) + 1))


async def _add_under_lock(cache: Client) -> None:
    async with cache.lock("lock", 5, renew=True):
        await cache.set("sum", b"%d" % (int(await cache.get("sum", 0)) + 1))


async def _incr(cache: Client) -> None:
    await asyncio.sleep(_WORK_S)  # It makes no more calls than a slow transaction could.
    await cache.incr("sum")


async def _transact(cache: Client, work_s: float = 0) -> None:
    async def move(transaction: Transaction) -> None:
        await transaction.get_many(["sum", "other"])
        await transaction.incr("sum")
        if work_s:
            await asyncio.sleep(work_s)
        await transaction.incr("other", -1)

    await cache.transact(move)


#: The calls that the writers take, one after the other. Each adds 1 to the key "sum".
_CALLS: Final[dict[str, Sequence[_Call]]] = {
    "update": [_update],
    "lock": [_add_under_lock],
    "transact": [_transact],
    "mixed": [partial(_transact, work_s=_WORK_S), partial(_transact, work_s=_WORK_S), _incr, _update, _transact],
}


async def play_rivals(stage: Stage) -> None:
    """Give the verdict `rivals`: for steady writers on a healthy cluster, and for a burst beside a near liar."""
    cluster = Cluster(stage, "rivals", has_real_times=True)
    await cluster.recovered()
    calls = _CALLS[stage.plan.rivals]
    await _steady(cluster, calls)
    draw = stage.world.random("rivals")
    lie = draw.choice((LyingFloor, draw.choice(DRAWN_BEHAVIOURS)))
    liar = cluster.nodes[0].machine
    liar.behaviour = lie(liar.key.sign)
    stage.report.event(f"{_BURST_COUNT} clients call {stage.plan.rivals} beside the lie {lie.name}", "bursts of rivals")
    for node, distance_us in zip(cluster.nodes, _NODE_DISTANCES_US, strict=True):
        node.process.distance_us = distance_us
    await _burst(cluster, calls, spread_s=draw.choice((0, 0.3, 2)))
    liar.behaviour = None
    for node in cluster.nodes:
        node.process.distance_us = 0


async def _steady(cluster: Cluster, calls: Sequence[_Call]) -> None:
    counts = [0] * _STEADY_COUNT

    async def repeat(number: int, cache: Client) -> None:
        while True:
            await calls[number % len(calls)](cache)
            if sum(counts) >= _STEADY_CALLS:
                return
            counts[number] += 1

    await _race(cluster, [0] * _STEADY_COUNT, repeat, _STEADY_CALLS + _STEADY_COUNT)
    is_fair = min(counts) >= _FAIRNESS_MIN * max(counts)
    cluster.stage.report.verdict("rivals", "" if is_fair else f"a writer starves: they have made {counts} calls")


async def _burst(cluster: Cluster, calls: Sequence[_Call], spread_s: float) -> None:
    draw = cluster.stage.world.random("starts of rivals")

    async def once(number: int, cache: Client) -> None:
        await asyncio.sleep(draw.uniform(0, spread_s))
        await calls[number % len(calls)](cache)

    distances_us = [_CLIENT_DISTANCES_US[number % len(_CLIENT_DISTANCES_US)] for number in range(_BURST_COUNT)]
    await _race(cluster, distances_us, once, _BURST_COUNT)


async def _race(
    cluster: Cluster, distances_us: Sequence[int], work: Callable[[int, Client], Awaitable[None]], total: int
) -> None:
    """Let a new client at each distance do its `work`, all at once. They have to bring the sum from 0 to `total`."""
    stage = cluster.stage
    processes = [stage.process(f"rival{number}") for number in range(len(distances_us))]
    for process, distance_us in zip(processes, distances_us, strict=True):
        process.distance_us = distance_us

    async def connect() -> Client:
        return await cluster.client(namespace="exact").__aenter__()

    async def attempt(process: Process, part: Callable[[], Awaitable[object]]) -> None:
        try:
            await stage.run_in(process, part)
        except QuorumCacheError as error:
            stage.report.verdict("rivals", f"a call of {process.name} fails, although at most one node lies: {error!r}")

    async def check_sum() -> None:
        found = int(await caches[0].get("sum", 0))
        stage.report.verdict("rivals", "" if found == total else f"{total} calls have brought the sum to {found}")

    caches = await asyncio.gather(*(stage.run_in(process, connect) for process in processes))
    await attempt(processes[0], partial(caches[0].set_many, {"sum": b"0", "other": b"0"}))
    await asyncio.sleep(2)  # The farthest node connects too.
    await asyncio.gather(*(attempt(each, partial(work, at, caches[at])) for at, each in enumerate(processes)))
    await attempt(processes[0], check_sum)
    await asyncio.gather(*(attempt(process, cache.close) for process, cache in zip(processes, caches, strict=True)))
