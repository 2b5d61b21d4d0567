"""Many collections, each of which is created with pages, gets a few commands about its expiry, and is left alone.

A key that is busy hides faults, because the next write ends whatever a dead or sleeping gateway has begun.
"""

from __future__ import annotations

import asyncio

from sim.product.cluster import Cluster
from sim.product.gateways import Gateways
from sim.product.pages import check_pages
from sim.product.stage import Stage
from sim.product.workloads.collections import COLLECTION_KINDS, Group


async def run(stage: Stage) -> None:
    """Check that the replies are linearizable, and that exactly the needed pages stay."""
    cluster, draw = Cluster(stage), stage.world.random("workload")
    gateways = Gateways(cluster)
    groups: list[Group] = []

    async def live(group: Group) -> None:
        history, key = group.history, group.history.keys[0]
        call = await history.send(await gateways.pick(), group.add(key, 12))
        for _ in range(draw.randrange(8)):
            if call.replies is None:
                break
            call = await history.send(await gateways.pick(), group.command())
        await asyncio.sleep(draw.uniform(0.5, 2))
        if draw.random() < 0.7:
            await history.send(await gateways.pick(), group.add(key, 1))

    async def use() -> None:
        while stage.is_faulty:
            groups.append(
                Group(stage, f"g{len(groups)}", draw.choice(COLLECTION_KINDS), 1, add=1, remove=0, read=0.5, expire=8)
            )
            await live(groups[-1])

    stage.start_faults(0.7)
    cluster.start_faults()
    await asyncio.gather(*(use() for _ in range(4)))
    await stage.healed()
    await check_pages(cluster)
    for group in groups:
        await group.history.insist(gateways, group.read(group.history.keys[0]))
        group.history.check()
