"""A key that a full node missed before another lost its disk stays blocked, until the operator accepts the loss."""

import asyncio
from collections.abc import Callable

import pytest

from quorumcache.core.model import slot_of
from sim.machines.nodes import Machine
from sim.product.report import Result
from sim.product.runner import run_seed
from sim.product.workloads import WORKLOADS
from sim.product.world import operator
from sim.product.world.cluster import Cluster
from sim.product.world.stage import Stage
from tests.core.node.upkeep.exact.test_abandoned_writes import NeverAgrees


def run(
    monkeypatch: pytest.MonkeyPatch,
    after_loss: Callable[[Cluster], None] = lambda cluster: None,
    *,
    is_full: bool = True,
) -> Result:
    async def miss_and_wipe(stage: Stage) -> None:
        cluster = Cluster(stage)
        exact = cluster.client(namespace="exact")
        stage.network.partition(3_000_000, lambda one, other: (one, other) == ("writer", "main-n2"))
        for number in range(40):  # Nodes raise their floors when they forget these entries.
            await exact.set(f"other{number}", b"", ttl=0.01)
            await asyncio.sleep(0.05)
        await stage.run_in(writer := stage.process("writer"), lambda: cluster.client("app", "exact").set("key", b"new"))
        writer.kill()
        if is_full:
            slots = cluster.nodes[2].node.slots
            slots.instances.note_nearly_full(stage.world.now_us)
            slot = slot_of(b"exact", b"key")
            slots.floors.raise_exact(slots.shard(slot), cluster.nodes[0].node.slots.current[slot].time_us)
        await cluster.stop([1], 1000, Machine.wipe)
        after_loss(cluster)
        await asyncio.sleep(20)
        if stage.report.result.counts["accepted losses"]:
            assert await exact.get("key", strict=True) == b"new"

    monkeypatch.setitem(WORKLOADS, "script", miss_and_wipe)
    return run_seed(1, "script")


def test_nodes_with_room_need_no_operator(monkeypatch: pytest.MonkeyPatch) -> None:
    result = run(monkeypatch, is_full=False)
    assert (result.violations, result.counts["accepted losses"]) == ([], 0)


def test_the_key_keeps_its_value_and_can_be_written_after_accept_loss(monkeypatch: pytest.MonkeyPatch) -> None:
    result = run(monkeypatch)
    assert not result.violations
    assert result.counts["accepted losses"] == 1
    assert result.verdicts >= {"blocked-keys", "writable"}


@pytest.mark.thorough
def test_a_key_that_is_blocked_for_another_cause_is_a_violation(monkeypatch: pytest.MonkeyPatch) -> None:
    first, *_ = run(monkeypatch, lambda cluster: cluster.missed_during_loss.clear()).violations
    assert "although no node missed its write" in first.text


@pytest.mark.thorough
def test_a_blocked_key_that_status_does_not_name_is_a_violation(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(operator, "_blocked_in_status", lambda cluster: asyncio.sleep(0, set()))
    first, *_ = run(monkeypatch).violations
    assert "does not name it" in first.text


def test_an_old_tombstone_that_half_of_the_nodes_still_keep_is_no_blocked_key(monkeypatch: pytest.MonkeyPatch) -> None:
    async def keep_tombstone(stage: Stage) -> None:
        cluster = Cluster(stage)
        exact = cluster.client(namespace="exact")
        await exact.set("key", b"old")
        await exact.delete("key")
        slow = [node.node.slots.instances for node in cluster.nodes[:2]]
        agreements = [instances.agreement for instances in slow]
        for instances in slow:
            instances.agreement = NeverAgrees()
        slot = slot_of(b"exact", b"key")
        await asyncio.sleep(40)
        assert all(instances.hidden_until_us(slot, stage.world.now_us) for instances in slow)
        for node, instances in zip(cluster.nodes, slow, strict=False):
            instances.note_split(slot, node.node.slots.digest_at(slot))
        await asyncio.sleep(20)
        assert all(slot in instances.split for instances in slow)
        assert await exact.add("key", b"new")
        for instances, agreement in zip(slow, agreements, strict=True):
            instances.agreement = agreement

    monkeypatch.setitem(WORKLOADS, "script", keep_tombstone)
    assert not run_seed(1, "script").violations
