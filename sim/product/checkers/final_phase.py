"""Checks at the end of a simulated run that its faults have left no key unusable.

A key can be damaged so that it works only while all nodes are up, which ordinary calls would not show. So this check
lets the nodes repair each other, and then stops f nodes, the most that the cluster tolerates. Every stored key must
then be readable and writable.
"""

import asyncio
from collections.abc import Collection
from functools import partial
from typing import Final

from quorumcache.client import Client
from quorumcache.core.model import DELETE, header_expires_at, header_is_delete, slot_parts
from quorumcache.core.types.base import base_slot_of
from quorumcache.driver.namespace.operations import operations_of
from quorumcache.errors import OutcomeUnknown, Unavailable
from quorumcache.redis_store.database import Database
from quorumcache.redis_store.executor.store import change_record, raise_if_failed, read_record
from sim.product.world.cluster import Cluster
from sim.product.world.stage import HEALING_S_MAX, Stage

_STEP_S: Final = 0.5
#: The time for all reads and writes, with their repetitions.
_WRITING_S: Final = 20.0
#: A peak of load leaves thousands of keys that are all alike, so a sample stands for them.
_KEYS_OF_PEAK_MAX: Final = 200
#: A slow link carries so many values of ballast within `op_time`. Clients do not fit their reads to the link.
_SLOW_KEYS_AT_ONCE: Final = 4


async def check_writable(stage: Stage, more: Collection[bytes]) -> None:
    """Give the verdict on each key that any node stores, and on the slots in `more`. This ends all clients."""
    await stage.healed()
    clusters: list[Cluster] = stage.clusters
    end_clients(stage)
    for cluster in clusters:
        await wait_for_repair(cluster)
        slots = {*more, *(base_slot_of(slot) for node in cluster.nodes for slot in node.node.slots.current)}
        if cluster.slowness and len(slots) > _KEYS_OF_PEAK_MAX:
            slots = {*more, *stage.world.random("keys of a peak").sample(sorted(slots), _KEYS_OF_PEAK_MAX)}
        down = [node.process for node in stage.world.random("final phase").sample(cluster.nodes, cluster.shape.f)]
        for process in down:
            process.kill()
        names = " and ".join(process.name for process in down) or "no node"
        stage.report.event(f"{names} stays down, while {len(slots)} keys are read and written")
        failed = await stage.run_in(stage.process("last"), partial(_unwritable, cluster, sorted(slots)))
        stage.report.verdict("writable", f"with {names} down, these keys fail: {failed[:3]}" if failed else "")


def end_clients(stage: Stage) -> None:
    """Kill all processes except the nodes."""
    kept = [stage.director, *(node.process for cluster in stage.clusters for node in cluster.nodes)]
    for process in stage.processes:
        if process not in kept:
            process.kill()


async def wait_for_repair(cluster: Cluster) -> None:
    """Wait until the nodes agree, for a bounded time. If they still differ, later calls show whether that matters."""
    for _ in range(round(HEALING_S_MAX / _STEP_S)):
        await asyncio.sleep(_STEP_S)
        if _is_repaired(cluster):
            return


def _is_repaired(cluster: Cluster) -> bool:
    """Return whether all nodes vote in the latest epoch, and each group agrees on its live exact entries."""
    now_us = cluster.stage.world.now_us

    def is_live(header: bytes) -> bool:
        return not (header_is_delete(header) or 0 < header_expires_at(header) < now_us)

    live = {node: {slot: x for slot, x in node.exact_entries.items() if is_live(x)} for node in cluster.nodes}
    slots = set[bytes]().union(*live.values())
    agree = all(len({live[node].get(slot) for node in cluster.group_of(slot)}) == 1 for slot in slots)
    latest = cluster.signed.configuration
    return agree and all(node.is_recovered and node.node.configuration == latest for node in cluster.nodes)


async def _unwritable(cluster: Cluster, slots: list[bytes]) -> list[tuple[bytes, str]]:
    """Read and delete all `slots`. Return those for which that keeps failing, with their last errors."""
    client = cluster.client()
    loop = asyncio.get_running_loop()
    end_s = loop.time() + _WRITING_S
    is_link_tight = cluster.stage.plan.link_mbit and cluster.stage.plan.ballast_kib
    places = asyncio.Semaphore(_SLOW_KEYS_AT_ONCE if is_link_tight else len(slots))

    async def error_of(slot: bytes) -> str:
        while True:
            try:
                async with places:
                    await _read_and_delete(client, slot)
            except (Unavailable, OutcomeUnknown) as error:
                if loop.time() > end_s:
                    return repr(error)
                await asyncio.sleep(_STEP_S)
            else:
                return ""

    errors = await asyncio.gather(*map(error_of, slots))
    return [(slot, error) for slot, error in zip(slots, errors, strict=True) if error]


async def _read_and_delete(client: Client, slot: bytes) -> None:
    """A deletion needs the same votes as any write, and a full namespace takes it too."""
    operations = operations_of(client.namespace(slot_parts(slot)[0].decode()))
    await operations.open()
    if operations.is_exact:
        database = Database(0, operations, None, None, shared=False)
        await read_record(database, slot)
        await change_record(database, slot, lambda now: database.removal(slot))
    else:
        raise_if_failed(await operations.read(slot))
        raise_if_failed(await operations.write(slot, DELETE, b"", 0))
