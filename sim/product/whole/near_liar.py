"""Ends some runs with a liar beside the client, and a correct node far away. No call may fail.

The far node completes each quorum, although it always counts as late. That needs the product's real time limits, so
this part has a cluster of its own.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final

from quorumcache.client import Client
from quorumcache.core.config import NamespaceInfo
from quorumcache.errors import OutcomeUnknown, Unavailable
from sim.product.world.cluster import Cluster
from sim.product.world.stage import Stage
from sim.protocol.adversary.catalogue import DRAWN_BEHAVIOURS

_LIES_COUNT: Final = 3
#: The writes of each key, by client. The second client has to look the keys up.
_WRITES: Final = ((1, 2), (3,))


async def _plain(client: Client, key: str, number: int) -> bool:
    await client.set(key, b"%d" % number)
    return await client.get_many([key, "absent"]) == {key: b"%d" % number}


async def _exact(client: Client, key: str, number: int) -> bool:
    exact = client.namespace("exact")
    return await exact.incr(key) == number and await exact.get(key) == b"%d" % number


async def _counter(client: Client, key: str, number: int) -> bool:
    await client.counter(key).add(1)
    return await client.counter(key).value() == number


async def _set(client: Client, key: str, number: int) -> bool:
    await client.set_(key).add(str(number))
    return await client.set_(key).size() == number


async def _map(client: Client, key: str, number: int) -> bool:
    await client.map_(key).set("name", b"%d" % number)
    return await client.map_(key).items() == {"name": b"%d" % number}


async def _siblings(client: Client, key: str, number: int) -> bool:
    await client.siblings(key).write(b"%d" % number)
    return len(await client.siblings(key).values()) == number


#: Each makes write `number` of its key, and returns whether a read shows it.
_USES: Final = (_plain, _exact, _counter, _set, _map, _siblings)


async def play_near_liar(stage: Stage) -> None:
    """Give the verdict `near-liar`. The last node's round trips are `far_ms` longer, as the plan says."""
    cluster = Cluster(stage, "far", more=[NamespaceInfo("siblings", type="siblings")], has_real_times=True)
    await cluster.recovered()
    liar = cluster.nodes[0].machine
    far = cluster.nodes[-1].process
    far.distance_us = stage.plan.far_ms * 1000 // 2
    for lie in stage.world.random("near liar").sample(DRAWN_BEHAVIOURS, _LIES_COUNT):
        liar.behaviour = lie(liar.key.sign)
        stage.report.event(f"the nearest node lies: {lie.name}", "near liars")
        await stage.run_in(stage.process("near"), partial(_use_all, cluster, lie.name))
    liar.behaviour = None
    far.distance_us = 0


async def _use_all(cluster: Cluster, key: str) -> None:
    for numbers in _WRITES:
        async with cluster.client() as client:
            checks = (_check(cluster.stage, use, client, f"{key} {use.__name__}", numbers) for use in _USES)
            await asyncio.gather(*checks)


async def _check(
    stage: Stage, use: Callable[[Client, str, int], Awaitable[bool]], client: Client, key: str, numbers: Sequence[int]
) -> None:
    for number in numbers:
        try:
            problem = "" if await use(client, key, number) else f"a read of {key} lacks its write {number}"
        except (Unavailable, OutcomeUnknown) as error:
            problem = f"a call for {key} fails although only one node is faulty: {error!r}"
        stage.report.verdict("near-liar", problem)
