"""§9: removing a namespace drops its own entries, and no others."""

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest

from quorumcache.client import Client
from quorumcache.core.config import NamespaceInfo, amend
from quorumcache.core.model import Grant, Malformed, slot_of, slot_parts
from quorumcache.core.node.upkeep.shard_reports import PeerReport
from quorumcache.core.proofs.certificate import Verifier, vote_string
from quorumcache.files.founding import found_cluster
from quorumcache.node import RunningNode
from quorumcache.wire.keys import SigningKey, verify
from tests.support.changing_cluster import Live, live

KEYS = [f"k{number}" for number in range(12)]
#: In the order of their slots, so that the removed ones lie between the others.
SPACES = (
    NamespaceInfo("a", "map"),
    NamespaceInfo("b", "map", quota_bytes=200_000),
    NamespaceInfo("c", "exact"),
    NamespaceInfo("d", "exact"),
    NamespaceInfo("default"),
)


async def _client(cluster: Live) -> Client:
    return await Client.connect(cluster.signed, key=cluster.founded.writers["alice"], namespace="default")


async def _fill(cluster: Live) -> None:
    async with await _client(cluster) as client:
        await client.set_many(dict.fromkeys(KEYS, b"v"))
        await asyncio.gather(*(client.namespace(name).map_(key).set("f", b"v") for name in "ab" for key in KEYS))
        await asyncio.gather(*(client.namespace(name).add(key, b"v") for name in "cd" for key in KEYS))
    async with asyncio.timeout(60):
        while any(len(x.node.slots.current) < 7 * len(KEYS) for x in cluster.members()):  # noqa: ASYNC110 - no event
            await asyncio.sleep(0.05)


def _assert_has_only_the_others(node: RunningNode) -> None:
    names = [slot_parts(slot)[0] for slot in node.node.slots.current]
    assert sorted(names) == sorted([b"a", b"a", b"d", b"default"] * len(KEYS))


async def test_the_others_keep_their_entries_and_the_name_begins_empty_again(tmp_path: Path) -> None:
    async with live(tmp_path, namespaces=SPACES, storage="sqlite", is_new=True) as cluster:
        await _fill(cluster)
        old = cluster.members()[0].node.slots.current[slot_of(b"c", b"k0")].entry()
        restarted, *_, away = cluster.founded.nodes
        await cluster.running[away.public].stop()
        for name in "bc":
            await cluster.change(amend.remove_namespace(cluster.configuration, name))
        for space in (NamespaceInfo("b"), NamespaceInfo("c", "exact")):
            await cluster.change(amend.add_namespace(cluster.configuration, space))
        await cluster.running[restarted.public].stop()
        for key in (restarted, away):
            assert (await cluster.start(key)).resumed
        async with asyncio.timeout(60):
            while any(x.configuration != cluster.configuration for x in cluster.members()):  # noqa: ASYNC110 - no event
                await asyncio.sleep(0.05)
        for node in cluster.members():
            _assert_has_only_the_others(node)
            with pytest.raises(Malformed, match="was removed"):
                node.node.verifier.check_entry(old, with_value=False)
        async with await _client(cluster) as client:
            assert await client.get_many(KEYS) == dict.fromkeys(KEYS, b"v")
            assert await client.namespace("a").map_("k0").items() == {"f": b"v"}
            assert await client.namespace("d").add("k0", b"other") is None
            assert await client.namespace("c").add("k0", b"other") is not None
            assert await client.namespace("b").get("k0") is None


async def test_joining_nodes_use_reports_that_have_a_removed_namespace(tmp_path: Path) -> None:
    """Two of four nodes leave, so the joining nodes need a report of the earlier epoch."""
    async with live(tmp_path, namespaces=SPACES, is_new=True) as cluster:
        await _fill(cluster)
        before, keys = cluster.configuration, [SigningKey(bytes([number]) * 32) for number in (1, 2)]
        nodes = [
            replace(info, key=key.public, address=f"127.0.0.1:{port}")
            for info, key, port in zip(before.nodes, keys, cluster.spare, strict=False)
        ]
        kept = tuple(space for space in SPACES if space.name not in ("b", "c"))
        after = amend.successor_of(before, nodes=(*nodes, *before.nodes[2:]), namespaces=kept, removal_epoch=2)
        await asyncio.gather(*map(cluster.join, keys), cluster.change(after))
        async with asyncio.timeout(60):
            while any(x.lifecycle.joining for x in cluster.members()):  # noqa: ASYNC110 - no event
                await asyncio.sleep(0.05)
        for node in cluster.members():
            _assert_has_only_the_others(node)


def test_a_liar_cannot_repeat_a_removed_namespace_without_end() -> None:
    report = PeerReport()
    report.skip_to(slot_of(b"b", b"z"))
    with pytest.raises(Malformed):
        report.skip_to(slot_of(b"b", b"z"))


def test_votes_from_before_a_removal_lock_nothing_in_a_namespace_of_that_name() -> None:
    founded = found_cluster(namespaces=SPACES)
    first = founded.configuration
    second = amend.remove_namespace(first, "c")
    verifier = Verifier(verify, [amend.add_namespace(second, SPACES[2])])
    verifier.learn([first, second])
    root, ballot = bytes(32), bytes(48)
    message = vote_string(first.digest, first.shard_groups[0].id, root, ballot)
    votes = [Grant(index, b"\x01", key.sign(message)) for index, key in enumerate(founded.nodes)]
    verifier.check_votes(slot_of(b"d", b"k"), root, ballot, votes)
    with pytest.raises(Malformed):
        verifier.check_votes(slot_of(b"c", b"k"), root, ballot, votes)
