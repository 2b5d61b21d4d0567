"""Clients create the counters of a rate limiter together, while a lying node proposes checkpoints that free nothing."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Final

from quorumcache.client import Client
from quorumcache.core.node.upkeep.compaction import Compaction
from sim.product.plan import OP_TIME_US
from sim.product.world.cluster import Cluster
from sim.product.world.programs import Programs
from sim.product.world.stage import Stage

_RIVALS: Final = 6
_SMALL_SETS: Final = 24
#: §6, checkpoints, rule 11.
_NEEDLESS_ALLOWED: Final = 16


class _Window:
    """A counter that nobody deletes. Each rival adds one bit of its own."""

    def __init__(self, stage: Stage, name: str) -> None:
        self._stage, self._name = stage, name
        self._acknowledged = 0

    async def add(self, rival: int, clients: list[Client]) -> None:
        await clients[rival % len(clients)].counter(self._name).add(1 << 2 * rival)
        self._acknowledged |= 1 << 2 * rival

    async def check(self, clients: list[Client]) -> None:
        acknowledged, allowed = self._acknowledged, sum(1 << 2 * rival for rival in range(_RIVALS))
        value = await clients[0].counter(self._name).value()
        is_wrong = acknowledged & ~value or value & ~allowed
        text = f"{self._name} is {value:#b} after the acknowledged additions {acknowledged:#b}"
        self._stage.report.verdict("new-keys", text if is_wrong else "")


def _propose_needless(stage: Stage, liar: bytes) -> None:
    """Let the node with the key `liar` propose a checkpoint of each worn key that has none."""
    look_at = Compaction._look_at

    def lying(job: Compaction, base_slot: bytes, round_us: int, now_us: int) -> int:
        key = job.node.slots.keys.get(base_slot)
        if job.node.key != liar or key is None or key.checkpoint_state is None or key.checkpoint is not None:
            return look_at(job, base_slot, round_us, now_us)
        if job._may_propose(base_slot, round_us):
            job._propose_own(base_slot, round_us, now_us)
        return 0

    stage.patches.set(Compaction, "_look_at", lying)


async def _needless_checkpoints_are_few(stage: Stage, cluster: Cluster, programs: Programs[list[Client]]) -> None:
    async def create(clients: list[Client]) -> None:
        await asyncio.gather(*(clients[0].set_(f"small {number}").add("member") for number in range(_SMALL_SETS)))

    await programs.insist(create)
    liar, *peers = stage.world.random("liar").sample(cluster.nodes, len(cluster.nodes))
    for base_slot in liar.node.slots.keys:
        liar.node.slots.track_key(base_slot)
    _propose_needless(stage, liar.node.key)
    await asyncio.sleep(5 * OP_TIME_US / 1e6)
    count = max(sum(key.checkpoint is not None for key in peer.node.slots.keys.values()) for peer in peers)
    stage.report.result.counts["checkpoints"] += count
    text = f"one node has made its peers store {count} checkpoints of keys without waste"
    stage.report.verdict("needless-checkpoints", text if count > _NEEDLESS_ALLOWED else "")


async def run(stage: Stage) -> None:
    """Check that a race to create a key loses and doubles nothing, and that a liar adds only few checkpoints."""
    draw, cluster = stage.world.random("workload"), Cluster(stage)
    programs = Programs(cluster, lambda client: [client, cluster.client()])
    await _needless_checkpoints_are_few(stage, cluster, programs)
    stage.start_faults(0.6)
    cluster.start_faults()
    windows: list[_Window] = []
    while stage.is_faulty:
        windows.append(window := _Window(stage, f"window {len(windows)}"))
        await asyncio.gather(*(programs.call(partial(window.add, rival), patience_s=0.3) for rival in range(_RIVALS)))
        await programs.call(draw.choice(windows).check, patience_s=0.1)
        await asyncio.sleep(draw.expovariate(5))
    await stage.healed()
    for window in windows:
        await programs.insist(window.check)
