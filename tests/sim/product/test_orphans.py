"""Unfinished exact writes and locks that former nodes have signed (§9, former keys)."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import replace
from typing import Any

import pytest

from quorumcache.client import Client
from quorumcache.core import messages as m
from quorumcache.core.client.read.full import commit_of
from quorumcache.core.config.amend import accept_loss, retire_writer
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
#: Two of a certificate's three signers, and the nodes that stay.
REPLACED = (0, 1)
HOLDER, FAULTY = 2, 3
#: Nodes compare their keys many times meanwhile, and forget abandoned locks.
REPAIR_S = 8


class Scene:
    """A cluster whose first epoch's keys the test has. It begins with the acknowledged value "old"."""

    def __init__(self, stage: Stage) -> None:
        self.stage = stage
        self.cluster = cluster = Cluster(stage)
        node_keys = [node.machine.key for node in cluster.nodes]
        self.keys = FormerKeys(cluster.signed.configuration, node_keys, FastKey("leaked"))

    async def replace_signers(self) -> None:
        for number in REPLACED:
            await self.cluster.replace([number])

    async def retire_writer(self) -> None:
        await self.cluster.change(lambda configuration: retire_writer(configuration, "leaked"))

    def orphan(self, time_us: int, value: bytes = b"unfinished", slot: bytes = SLOT) -> Entry:
        """Return a successor of the present entry, with a certificate of the first epoch."""
        present = self.cluster.nodes[0].node.slots.current[slot]
        return self.keys.entry(slot, value, time_us, successor_of(present.header))

    async def leave_lone_orphan(self) -> None:
        await self.replace_signers()
        now_us = self.stage.world.now_us
        plant(self.cluster.nodes[HOLDER].node, self.orphan(now_us), now_us)
        await asyncio.sleep(REPAIR_S)

    async def leave_lock(self, numbers: Iterable[int], value: bytes = b"unfinished", slot: bytes = SLOT) -> None:
        """Let these nodes lock a header in the first epoch, whose writer then dies."""
        await asyncio.sleep(0.1)
        entry = self.orphan(self.stage.world.now_us, value, slot)
        lock = self.keys.lock(entry, entry.stamp)
        for number in numbers:
            self.cluster.nodes[number].node.slots.instances.put(slot, Instance(lock.ballot, b"", lock))

    async def append(self, value: bytes) -> None:
        await self.call(lambda client: client.update("k", lambda before: before + value))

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
            scene = Scene(stage)
            await scene.write(b"old")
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
        await scene.replace_signers()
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


@pytest.mark.parametrize("has_dead_node", [False, True], ids=["healthy", "dead node"])
def test_a_retired_writers_orphaned_lock_at_two_nodes_is_finished(play: Play, has_dead_node: bool) -> None:
    """The holders vote for nothing else, and the others denied the vote. Even an accepted loss did not help."""

    async def script(scene: Scene) -> None:
        await scene.leave_lock(REPLACED)
        await scene.replace_signers()
        await scene.retire_writer()
        if has_dead_node:
            scene.cluster.nodes[FAULTY].process.kill()
        await scene.append(b" and new")
        assert await scene.read() == b"unfinished and new"
        await scene.cluster.stop([FAULTY] if has_dead_node else [], 0, lambda machine: None)

    play(script)


def test_an_orphaned_lock_at_two_nodes_replaces_an_earlier_one_at_the_third(play: Play) -> None:
    async def script(scene: Scene) -> None:
        await scene.leave_lock([HOLDER], b"earlier")
        await scene.leave_lock(REPLACED, b"later")
        await scene.replace_signers()
        scene.cluster.nodes[FAULTY].process.kill()
        await scene.append(b" and new")
        assert await scene.read() == b"later and new"
        await scene.cluster.stop([FAULTY], 0, lambda machine: None)

    play(script)


def test_a_lock_that_one_node_shows_is_not_adopted(play: Play) -> None:
    """A liar can forge it with former keys."""

    async def script(scene: Scene) -> None:
        await scene.replace_signers()
        await scene.retire_writer()
        await scene.leave_lock([FAULTY], b"forged")
        slow = scene.cluster.nodes[HOLDER].process

        async def append_beside_slow_node(client: Client) -> None:
            slow.pause(OP_TIME_US // 4)  # So the client needs the liar's vote, and tries to finish its lock.
            await client.update("k", lambda before: before + b" and new")

        await scene.call(append_beside_slow_node)
        assert await scene.read() == b"old and new"

    play(script)


def test_a_lone_later_orphaned_lock_does_not_block_the_lock_of_the_other_three(play: Play) -> None:
    """The client proposed only the highest lock. Its votes could not replace the earlier one."""

    async def script(scene: Scene) -> None:
        nodes = scene.cluster.nodes
        await scene.leave_lock([FAULTY], b"earlier")
        await scene.leave_lock([HOLDER], b"later")
        await asyncio.sleep(0.3)
        nodes[HOLDER].process.kill()
        await scene.replace_signers()  # The new nodes take the earlier lock.
        await scene.cluster.stop([HOLDER], 0, lambda machine: None)
        await asyncio.sleep(REPAIR_S)

        async def append_beside_slow_node(client: Client) -> None:
            await client.get("k")
            nodes[FAULTY].process.pause(OP_TIME_US // 4)  # So the client hears of the later lock.
            await client.update("k", lambda before: before + b" and new")

        await scene.call(append_beside_slow_node)
        assert await scene.read() == b"earlier and new"

    play(script)


def test_one_try_frees_all_keys_of_an_abandoned_batch(play: Play) -> None:
    """A node asks about few keys at a time. The others wait in its queue, and follow as soon as answers come."""
    keys = [f"batch{number}" for number in range(40)]

    async def script(scene: Scene) -> None:
        await scene.call(lambda client: client.set_many(dict.fromkeys(keys, b"old")))
        for key in keys:
            await scene.leave_lock(REPLACED, slot=slot_of(b"exact", key.encode()))
        await scene.replace_signers()
        await scene.retire_writer()
        with suppress(OutcomeUnknown):
            await scene.call(lambda client: client.set_many(dict.fromkeys(keys, b"first try")))
        slots = scene.cluster.nodes[HOLDER].node.slots
        for slot in (slot_of(b"exact", key.encode()) for key in keys):
            has_lock = slots.instances.get(slot).locked is not None
            assert has_lock or not slots.current[slot].salted.endswith(b"old")
        await scene.call(lambda client: client.set_many(dict.fromkeys(keys, b"new")))
        assert await scene.call(lambda client: client.get_many(keys)) == dict.fromkeys(keys, b"new")

    play(script)


def test_retries_of_a_blocked_key_cause_one_question_in_four_op_times(play: Play) -> None:
    """The dead node could be the second holder, so each question waits for it."""

    async def script(scene: Scene) -> None:
        await scene.replace_signers()
        await scene.retire_writer()
        await scene.leave_lock([HOLDER])
        scene.cluster.nodes[FAULTY].process.kill()
        requests: list[m.Request] = []
        scene.cluster.nodes[HOLDER].machine.on_request = requests.append
        for _ in range(7):
            with pytest.raises(OutcomeUnknown):
                await scene.write(b"refused")
        assert sum(isinstance(each, m.AskLock) for each in requests) == 2 * len(REPLACED)
        await scene.cluster.stop([FAULTY], 0, lambda machine: None)
        await asyncio.sleep(1)
        await scene.write(b"new")

    play(script)


def test_a_lock_is_adopted_beside_large_values_on_slow_links(play: Play) -> None:
    """A page of a report takes longer than op_time. That is a tenth of the real one, so 100 Mbit/s stand for 10."""

    async def script(scene: Scene) -> None:
        await scene.leave_lock(REPLACED)
        await scene.replace_signers()
        for number in range(160):
            await scene.call(lambda client, key=f"large{number}": client.set(key, bytes(60_000)))
        await scene.retire_writer()
        for node in scene.cluster.nodes:
            scene.stage.network.limit_bandwidth(node.process.name, 100)
        with suppress(OutcomeUnknown):
            await scene.write(b"first try")
        await asyncio.sleep(REPAIR_S)
        await scene.write(b"new")
        assert await scene.read() == b"new"

    play(script)
