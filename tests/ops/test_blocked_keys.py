"""`status --deep` names the keys that nobody can write, and no others."""

import asyncio
import json
from pathlib import Path

import pytest
from msgspec.structs import replace

from quorumcache.cli import exit_codes
from quorumcache.core import messages as m
from quorumcache.core.config import NamespaceInfo, to_toml
from quorumcache.core.model import slot_of
from quorumcache.core.proofs.certificate import Verifier
from quorumcache.ops import divergence, spot_check
from quorumcache.ops.blocked_keys import judge, judge_below_floor, judge_lone_ttl, judge_stranded
from quorumcache.testing import LocalCluster
from quorumcache.wire.keys import verify
from tests.core.epochs.test_held_back_ends import after_retirement
from tests.core.node.upkeep import test_stranded_keys as stranded
from tests.support.batches import Draft
from tests.support.cluster import START_US, configuration_of, slot
from tests.support.command_line import run
from tests.support.fields import base_slot, cluster_of, evict_at, expire_key, put
from tests.support.group import keep_up
from tests.support.steps import finish

FOUR = configuration_of()
ENTRY = Draft(FOUR).put("k", expires_at_us=START_US + 10).entry()
ANSWERS = {
    "h": m.FullAnswer(ENTRY, 0),  # holds the entry
    "r": m.FullAnswer(None, START_US),  # refuses it
    "b": m.FullAnswer(None, START_US - 1),  # is only behind
    "f": m.FullAnswer(replace(ENTRY, salted=ENTRY.salted + b"!"), 0),  # forges it
}


@pytest.mark.parametrize(
    ("nodes", "doubting", "failures_left"),
    [
        ("hhhb", (), None),
        ("frrr", (), None),
        ("hhhr", (), 0),
        ("hrrr", (), 0),
        ("hhbr", (), 0),
        ("hrrr", (3,), -1),
        ("hhrr", (), -1),
        ("hrr", (), -1),
        ("hhfr", (), -1),
    ],
)
def test_a_key_is_blocked_without_a_quorum_for_its_entry_or_for_nothing(
    nodes: str, doubting: tuple[int, ...], failures_left: int | None
) -> None:
    known = (FOUR, Verifier(verify, [FOUR]), slot("k"), {i: ANSWERS[x] for i, x in enumerate(nodes)}, doubting)
    found = judge(*known, START_US)
    assert (found and found.failures_left) == failures_left
    assert judge(*known, START_US + 10) is None, "an expired entry blocks nothing"


async def test_status_names_a_key_that_two_nodes_lost(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (spot_check, divergence):
        monkeypatch.setattr(module, "PAUSE_S", 0.05)
    key = b"[red]\x1b\xff"
    lost = slot_of(b"exact", key)
    async with LocalCluster(tls=False, namespaces=[NamespaceInfo("exact", "exact")], shards=2) as cluster:
        client = await cluster.client(namespace="exact")
        await client.set_many({key: b"v", b"well": b"v"})
        async with asyncio.timeout(60):
            while not all(lost in cluster.node(node).node.slots.current for node in range(4)):  # noqa: ASYNC110
                await asyncio.sleep(0.01)
        for node in (2, 3):
            cluster.node(node).node.slots.drop(lost)
        (tmp_path / "cluster.toml").write_text(to_toml(cluster.signed))
        code, output = await asyncio.to_thread(run, "status", "--deep", "--cluster", tmp_path)
        told = json.loads((await asyncio.to_thread(run, "status", "--deep", "--json", "--cluster", tmp_path))[1])
    assert code == exit_codes.EXIT_UNAVAILABLE
    assert "Key exact/[red]" in output
    assert "\x1b" not in output
    assert "is blocked: nobody can write it. It is on n0, n1, and not on n2, n3." in output
    assert [(x["key_hex"], x["is_blocked"]) for x in told["disputed"]["keys"]] == [(key.hex(), True)]
    assert told["disputed"]["is_complete"]


@pytest.mark.parametrize("strand", [stranded._with_a_late_base, stranded._with_a_late_end, stranded._below_the_floor])
def test_a_stranded_key_is_blocked_until_the_fourth_node_returns(strand) -> None:
    group = strand()

    def verdict():
        request = m.ReadFull(1, group.configuration.digest, [stranded.KEY])
        answers = {node: group.answer(node, request).answers[0] for node in group.nodes if node not in group.down}
        stranding = [node for node in answers if group.machines[node].stranded.confirmed]
        found = judge_stranded(
            group.configuration, group.nodes[0].verifier, stranded.KEY, answers, stranding, group.now_us
        )
        return found and (found.holders, found.refusers, found.failures_left)

    group.down = {stranded.Z}
    group.live(60)
    assert verdict() == (("n0", "n1"), ("n2",), -1)
    group.down = set()
    assert verdict() == (("n0", "n1", "n3"), ("n2",), 0)
    group.live(90)
    assert verdict() is None


async def test_status_names_a_stranded_key_and_no_evicted_one(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (spot_check, divergence):
        monkeypatch.setattr(module, "PAUSE_S", 0.05)
    waiting, evicted = slot_of(b"sets", b"waiting"), slot_of(b"sets", b"evicted")
    async with LocalCluster(tls=False, namespaces=[NamespaceInfo("sets", "set")], shards=2) as cluster:
        client = await cluster.client(namespace="sets")
        for key in ("waiting", "evicted"):
            await client.set_(key).add("member")
        async with asyncio.timeout(60):
            while not all(len(cluster.node(node).node.slots.current) == 4 for node in range(4)):  # noqa: ASYNC110
                await asyncio.sleep(0.01)
        for slots in (cluster.node(node).node.slots for node in (2, 3)):
            slots.drop(waiting)
            slots.drop(evicted)
            slots.floors.strand(slots.shard(waiting), waiting, slots.floor_of(waiting))
        (tmp_path / "cluster.toml").write_text(to_toml(cluster.signed))
        _, output = await asyncio.to_thread(run, "status", "--deep", "--cluster", tmp_path)
    assert "Key sets/waiting is blocked: nobody can write it. It is on n0, n1, and not on n2, n3." in output
    assert "sets/evicted" not in output


@pytest.mark.parametrize(
    ("dropped", "down", "evicting", "failures_left"),
    [
        ({2}, {3}, (), -1),
        ({2}, {3}, (2,), -1),
        ({2}, set(), (), 0),
        ({2}, set(), (2,), None),
        ({2, 3}, set(), (), None),
        (set(), {3}, (), None),
    ],
)
def test_a_key_below_one_floor_is_named_unless_that_is_a_harmless_eviction(
    dropped: set[int], down: set[int], evicting: tuple[int, ...], failures_left: int | None
) -> None:
    cluster, key = cluster_of(), base_slot("set")
    finish(client := cluster.client(), put(client, "set", b"member"))
    for node in dropped:
        evict_at(cluster, node, "set")
    request = m.ReadFull(1, cluster.configuration.digest, [key])
    answers = {node: cluster.answer(node, request).answers[0] for node in cluster.nodes.keys() - down}
    found = judge_below_floor(cluster.configuration, cluster.nodes[0].verifier, key, answers, evicting, cluster.now_us)
    assert (found and found.failures_left) == failures_left


async def test_status_names_a_key_that_lies_wholly_below_a_floor(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in (spot_check, divergence):
        monkeypatch.setattr(module, "PAUSE_S", 0.05)
    async with LocalCluster(tls=False, namespaces=[NamespaceInfo("sets", "set")], shards=2) as cluster:
        client = await cluster.client(namespace="sets")
        await client.set_("passed").add("member")
        async with asyncio.timeout(60):
            while not all(len(cluster.node(node).node.slots.current) == 2 for node in range(4)):  # noqa: ASYNC110
                await asyncio.sleep(0.01)
        await cluster.kill(3)
        cluster.node(2).node.slots.drop(slot_of(b"sets", b"passed"))
        (tmp_path / "cluster.toml").write_text(to_toml(cluster.signed))
        _, output = await asyncio.to_thread(run, "status", "--deep", "--cluster", tmp_path)
    assert "Key sets/passed is blocked: nobody can write it. It is on n0, n1, and not on n2." in output


def test_a_former_writers_lone_time_to_live_is_named_until_a_writer_sets_one() -> None:
    cluster, key = after_retirement({0}, new_ttl_s=2000)[0].new, base_slot("set")

    def verdict():
        keep_up(cluster, 10)
        request = m.ReadFull(1, cluster.configuration.digest, [key])
        answers = {node: cluster.answer(node, request).answers[0] for node in cluster.nodes}
        found = judge_lone_ttl(cluster.configuration, cluster.nodes[0].verifier, key, answers, cluster.now_us)
        return found and (found.refusers, found.failures_left, found.is_about_ttl)

    assert verdict() == (("n0",), 0, True)
    client = cluster.client()
    finish(client, expire_key(client, "set", cluster.now_us + 10**9))
    assert verdict() is None
