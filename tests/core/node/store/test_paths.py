"""Entries that arrive one by one cost no more than written ones, and keep their proofs."""

import random
from typing import Any

import pytest

from quorumcache.core import merkle
from quorumcache.core.config import NamespaceInfo
from quorumcache.core.model import parse_header
from quorumcache.core.node.upkeep.received_entries import as_stored
from tests.core.node.recovery import Restart
from tests.support.cluster import Cluster, slot
from tests.support.steps import finish


def write_a_batch(cluster: Cluster) -> None:
    client = cluster.client()
    for token in [client.write(f"k{number}", b"v") for number in range(100)]:
        finish(client, token)


@pytest.mark.parametrize("count", [*range(2, 20), 33, 70])
def test_a_partial_tree_returns_each_path_that_was_added(count: int) -> None:
    draw = random.Random(count)
    leaves, tree = draw.randbytes(32 * count), bytearray(merkle.tree_bytes(count))
    paths, order = merkle.paths_of(leaves), draw.sample(range(count), count)
    for done, position in enumerate(2 * order, 1):
        merkle.add_path(tree, count, position, leaves[32 * position :][:32], paths[position])
        assert all(merkle.added_path(tree, count, each) == paths[each] for each in order[:done])
    assert tree.startswith(leaves)


@pytest.mark.parametrize("changes", [{}, {"namespaces": (NamespaceInfo("test", quota_bytes=1 << 20),)}])
def test_recovered_entries_cost_as_much_as_written_ones(changes: dict[str, Any]) -> None:
    restart = Restart(shards=8, fill=write_a_batch, **changes)
    restart.run()
    recovered, written = restart.node.slots, restart.cluster.nodes[1].slots
    for key, stored in list(written):
        assert recovered.current[key].entry() == stored.entry()
        for slots in (recovered, written):
            slots.drop(key)
        assert recovered.memory.bytes_used == written.memory.bytes_used
        assert recovered.memory.pool_of(key).bytes_used == written.memory.pool_of(key).bytes_used


def test_a_few_entries_keep_their_paths_and_so_does_one_with_a_hash_of_zeros() -> None:
    restart = Restart(fill=write_a_batch)
    node, now_us = restart.node, restart.cluster.now_us
    entries = [stored.entry() for _, stored in restart.cluster.nodes[1].slots]
    entries[-1].path = merkle.NO_HASH + entries[-1].path[32:]
    for count in (5, 100):
        for entry in entries[:count]:
            header = parse_header(entry.header)
            assert node.slots.store(header.slot, as_stored(node, header, entry), now_us)
        assert [stored.entry() for _, stored in node.slots] == entries[:count]
        assert (node.slots.current[slot("k0")].batch.tree is None) == (count == 5)
        for key in list(node.slots.current):
            node.slots.drop(key)
        assert (node.slots.memory.bytes_used, node.slots.memory.with_paths) == (0, {})
