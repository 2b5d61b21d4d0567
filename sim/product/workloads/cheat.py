"""Two writers share keys of all types. One cheats, and is thrown out as docs/reference/revocation.md describes.

Checker `shared-keys`: after a revocation, with or without `keep-data`, CRDTs have exactly the other writer's items and
the trusted ones.
"""

import asyncio
from functools import partial
from typing import Final

from quorumcache.core.config import NamespaceInfo, amend
from quorumcache.core.model import header_slot, header_writer
from quorumcache.core.types import FieldType
from quorumcache.core.types.base import is_base_slot
from quorumcache.driver.runtime import increments
from quorumcache.ops.trusted_entries import Trust
from sim.machines.environment import FastKey
from sim.product.world.backups import BackupFile
from sim.product.world.cluster import Cluster
from sim.product.world.programs import until_done
from sim.product.world.stage import Stage

_HONEST, _CHEAT = "app", "leaked"
_SHARED_SPACES: Final = ("counters", "sets", "maps", "siblings")


async def _add(cluster: Cluster, writer: str, number: int) -> None:
    """Add the item `number` to each key, and leave dead fields."""
    async with cluster.client(writer) as client:
        if not await client.counter("k").value() >> number & 1:
            await client.counter("k").add(1 << number)
        await client.set_("s").add(str(number))
        await client.set_("s").add(f"expired {number}", ttl=0.01)
        await client.map_("m").set(str(number), b"")
        await client.map_("m").remove(f"absent {number}")
        await client.siblings("k").write(b"%d" % number)


async def _items_in(cluster: Cluster) -> dict[str, set[int]]:
    """Return the items that each kind of read shows. A size that does not fit them shows as a negative item."""
    async with cluster.client(_HONEST) as client:
        total, members = await client.counter("k").value(), set(map(int, await client.set_("s").members()))
        size = await client.set_("s").size()
        return {
            "the counter": {bit for bit in range(64) if total >> bit & 1},
            "the set": members if size == len(members) else {*members, -1 - size},
            "the map": set(map(int, await client.map_("m").names())),
            "the siblings": set(map(int, await client.siblings("k").values())),
        }


async def run(stage: Stage) -> None:
    """Check that each key ends with exactly the honest writer's items, and those of a trusted backup."""
    draw = stage.world.random("workload")
    stage.patches.set(FieldType, "waste_min", waste_min := draw.choice((1, 3, 16)))
    stage.patches.set(increments, "_USE_US_MAX", 1)
    cluster = Cluster(stage, more=[NamespaceInfo("siblings", type="siblings")])
    file = BackupFile(cluster, _SHARED_SPACES)
    writers = draw.sample([_HONEST, _CHEAT] * 3, 6)
    keeps_data = draw.random() < 0.5
    saved_count = draw.choice((0, 1, 3, 5)) if keeps_data else 0

    for number, writer in enumerate(writers):
        if number == saved_count:
            await until_done(stage, "backup", file.save)
        await until_done(stage, writer, partial(_add, cluster, writer, number))
        await asyncio.sleep(draw.choice((0.1, 0.1, 2)))
    if keeps_data:
        await cluster.change(lambda now: amend.retire_writer(now, _CHEAT))
        keep_data = partial(file.keep_data, _HONEST, None if saved_count else Trust(drops_rest=True))
        await cluster.amid_faults(until_done(stage, "keep-data", keep_data), share=0.3)
    wanted = {number for number, writer in enumerate(writers) if writer == _HONEST or number < saved_count}

    async def check() -> None:
        for space, found in (await until_done(stage, "reader", partial(_items_in, cluster))).items():
            stage.report.verdict("shared-keys", "" if found == wanted else f"{space} has {found}, not {wanted}")

    cluster.start_faults(0.3)
    await cluster.change(lambda now: amend.revoke_writer(now, _CHEAT))
    await check()
    await until_done(stage, _HONEST, partial(_add, cluster, _HONEST, len(writers)))
    wanted.add(len(writers))
    await stage.healed()
    await asyncio.sleep(10)  # Checkpoints follow.
    await check()
    stored = [entry.header for node in cluster.nodes for entry in node.node.slots.current.values()]
    left = [
        raw for raw in stored if header_writer(raw) == FastKey(_CHEAT).public and not is_base_slot(header_slot(raw))
    ]
    stage.report.verdict("shared-keys", f"nodes keep {len(left)} revoked fields" if left and waste_min == 1 else "")
