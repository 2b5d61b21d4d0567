"""Many collections, each of which is created with pages, gets a few commands about its expiry, and is left alone.

A key that is busy hides faults, because the next write ends whatever a dead or sleeping gateway has begun.

Checker `linearizable`: some order of the calls gives the same replies and expiry times in a plain model.
"""

import asyncio

from sim.product.plan import OP_TIME_US
from sim.product.workloads.groups import COLLECTION_KINDS, Group, check_groups
from sim.product.world.cluster import Cluster
from sim.product.world.gateways import Gateways
from sim.product.world.stage import Stage


async def run(stage: Stage) -> None:
    """Check that the replies are linearizable, and that exactly the needed pages stay."""
    cluster = Cluster(stage)
    draw = stage.world.random("workload")
    gateways = Gateways(cluster)
    groups: list[Group] = []
    returns: list[asyncio.Task[None]] = []

    async def live(group: Group) -> None:
        history = group.history
        key = group.history.keys[0]
        call = await history.send(await gateways.pick(), group.add(key, 12))
        for _ in range(draw.randrange(10)):
            if call.replies is None:
                break
            call = await history.send(await gateways.pick(), group.command())
        # Come back later. A call without a reply may have left a lock, which the next write finishes.
        if draw.random() < (0.2 if call.replies else 0.8):
            returns.append(stage.spawn(come_back(group)))
        await asyncio.sleep(0.3)

    async def come_back(group: Group) -> None:
        # Nodes forget a lock after about 3 `op_time`.
        await asyncio.sleep(draw.uniform(1.5, 3.5) * OP_TIME_US / 1e6)
        await group.history.send(await gateways.pick(), group.add(group.history.keys[0], 1))

    async def use() -> None:
        while stage.is_faulty:
            groups.append(
                Group(stage, f"g{len(groups)}", draw.choice(COLLECTION_KINDS), 1, add=1, remove=0, read=0.5, expire=8)
            )
            groups[-1].ttl_ms_max = draw.choice((200, 200, 2000))
            await live(groups[-1])

    async def grow() -> None:
        """Write new pages of one key until a call has no reply. Only a rewrite then stops that call's root."""
        group = None
        while stage.is_faulty:
            if group is None:
                groups.append(group := Group(stage, f"g{len(groups)}", "hash", 1))
            key = group.history.keys[0]
            call = await group.history.send(await gateways.pick(), group.add(key, 12))
            if call.replies and len(group.history.calls) == 1:
                await group.history.send(await gateways.pick(), group.prolong(key))
            group = group if call.replies else None
            await asyncio.sleep(0.2)

    cluster.start_faults(0.7)
    await asyncio.gather(grow(), *(use() for _ in range(2)))
    await asyncio.gather(*returns)
    await stage.healed()
    await check_groups(cluster, gateways, groups)
