"""An unfinished exact write that former nodes have signed, and that too few present nodes hold (§9, lone orphans)."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Any

import pytest

from quorumcache.client import Client
from quorumcache.core.client.read.full import commit_of
from quorumcache.core.config.amend import accept_loss
from quorumcache.core.model import Entry, digest_of, slot_of
from quorumcache.core.node.store.records import Instance
from quorumcache.core.proofs.lineage import successor_of
from quorumcache.errors import OutcomeUnknown, Unavailable
from sim.machines.environment import FastKey
from sim.product.plan import OP_TIME_US
from sim.product.runner import run_seed
from sim.product.workloads import WORKLOADS
from sim.product.world.cluster import Cluster
from sim.product.world.former_keys import FormerKeys, plant
from sim.product.world.stage import Stage

SLOT = slot_of(b"exact", b"k")
#: Two nodes that stay when the other two are replaced.
HOLDER, FAULTY = 2, 3
#: Nodes compare their keys many times meanwhile, and forget abandoned locks.
REPAIR_S = 8


class Scene:
    """A cluster with the acknowledged value "old", whose nodes 0 and 1 get replaced."""

    def __init__(self, stage: Stage) -> None:
        self.stage = stage
        self.cluster = cluster = Cluster(stage)
        self.keys = FormerKeys(cluster.signed.configuration, [x.machine.key for x in cluster.nodes], FastKey("app"))

    async def begin(self) -> None:
        await self.write(b"old")
        for number in (0, 1):
            await self.cluster.replace([number])

    def orphan(self, time_us: int) -> Entry:
        """Return a successor of the present entry, with a certificate of the first epoch."""
        present = self.cluster.nodes[0].node.slots.current[SLOT]
        return self.keys.entry(SLOT, b"unfinished", time_us, successor_of(present.header))

    async def leave_lone_orphan(self) -> None:
        now_us = self.stage.world.now_us
        plant(self.cluster.nodes[HOLDER].node, self.orphan(now_us), now_us)
        await asyncio.sleep(REPAIR_S)

    async def read(self) -> Any:
        return await self.call(lambda client: client.get("k", strict=True))

    async def write(self, value: bytes) -> None:
        await self.call(lambda client: client.set("k", value))

    async def call(self, work: Callable[[Client], Awaitable[Any]]) -> Any:
        async def in_client() -> Any:
            async with self.cluster.client(namespace="exact") as client:
                return await work(client)

        return await self.stage.run_in(self.stage.process("program"), in_client)


Play = Callable[[Callable[[Scene], Awaitable[None]]], None]


@pytest.fixture
def play(monkeypatch: pytest.MonkeyPatch) -> Play:
    def run(script: Callable[[Scene], Awaitable[None]]) -> None:
        async def workload(stage: Stage) -> None:
            stage.plan = replace(stage.plan, node_fault="correct", stall_chance=0, latency_us=200)
            await (scene := Scene(stage)).begin()
            await script(scene)
            stage.report.verdict("script")

        monkeypatch.setitem(WORKLOADS, "former", workload)
        result = run_seed(0, "former")
        assert not result.violations
        assert "script" in result.verdicts

    return run


def test_a_write_while_all_nodes_run_replaces_a_lone_orphan(play: Play) -> None:
    async def script(scene: Scene) -> None:
        await scene.leave_lone_orphan()
        assert await scene.read() == b"old"
        await scene.write(b"new")
        await asyncio.sleep(REPAIR_S)
        scene.cluster.nodes[FAULTY].process.kill()
        assert await scene.read() == b"new"
        await scene.write(b"newer")
        await scene.cluster.stop([FAULTY], 0, lambda machine: None)

    play(script)


def test_an_accepted_loss_unblocks_a_lone_orphan_after_a_dead_node_is_replaced(play: Play) -> None:
    async def script(scene: Scene) -> None:
        await scene.leave_lone_orphan()
        scene.cluster.nodes[FAULTY].process.kill()
        with pytest.raises(Unavailable):
            await scene.read()
        with pytest.raises(OutcomeUnknown):
            await scene.write(b"refused")
        with pytest.raises(TimeoutError):  # The new node cannot judge the key, so it does not get ready.
            await scene.cluster.replace([FAULTY])
        await scene.cluster.change(accept_loss)
        await scene.cluster.recovered()
        await asyncio.sleep(REPAIR_S)
        assert await scene.read() == b"unfinished"
        await scene.write(b"new")

    play(script)


def test_a_node_takes_no_orphan_for_having_locked_it(play: Play) -> None:
    """The locked header may have lost. With the node and a liar as its f+1 holders, it would replace the winner."""

    async def script(scene: Scene) -> None:
        holder, liar = scene.cluster.nodes[HOLDER], scene.cluster.nodes[FAULTY]

        async def race(client: Client) -> Entry:
            # The clock of the loser's writer is ahead. All nodes have voted for it, and only one has locked it.
            loser = scene.orphan(scene.stage.world.now_us + scene.cluster.signed.configuration.max_skew_us)
            lock = scene.keys.lock(loser, loser.stamp)
            for node in scene.cluster.nodes:
                voted = Instance(lock.ballot, digest_of(loser.header), lock if node is holder else None)
                node.node.slots.instances.put(SLOT, voted)
            holder.process.pause(2 * OP_TIME_US)
            await client.set("k", b"winner")
            return loser

        loser = await scene.call(race)
        winner = liar.node.slots.current[SLOT]
        assert winner.stamp < loser.stamp < winner.ballot
        # The liar's forged certificate reaches the holder before the winner's commit.
        now_us = scene.stage.world.now_us
        plant(liar.node, loser, now_us)
        holder.node.handle(commit_of(1, scene.cluster.signed.configuration.digest, loser), now_us)
        await asyncio.sleep(REPAIR_S)
        assert await scene.read() == b"winner"
        await scene.write(b"new")  # This ends the lie, before the run's last check stops another node.

    play(script)
