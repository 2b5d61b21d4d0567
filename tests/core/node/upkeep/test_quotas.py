"""A namespace at its quota does not endanger the data of other namespaces (§7, rule 8)."""

import pytest

from quorumcache.core import messages as m
from quorumcache.core.config import NamespaceInfo
from quorumcache.core.model import parse_header, slot_of
from quorumcache.core.node.handlers import commit
from quorumcache.core.node.store.journal import Journal
from quorumcache.storage.shard_rows import load_shard, stored_shard
from tests.core.node.upkeep.exact.test_obsolete_entries import C
from tests.core.node.upkeep.exact.test_obsolete_entries import Group as ExactGroup
from tests.support.cluster import configuration_of, slot
from tests.support.exact import delete, lock_slot, put
from tests.support.fields import base_slot
from tests.support.group import Group

SMALL = slot_of(b"small", b"k")


def plain_group() -> Group:
    return Group(namespaces=(NamespaceInfo("test", quota_bytes=100_000), NamespaceInfo("set", "set")))


def exact_group() -> ExactGroup:
    """Return a group whose namespace "small" is nearly full."""
    spaces = (
        NamespaceInfo("test"),
        NamespaceInfo("locks", "exact"),
        NamespaceInfo("small", "exact", quota_bytes=100_000),
    )
    group = ExactGroup(configuration=configuration_of(1, namespaces=spaces, shards=1))
    assert group.change(put(bytes(80_000)), slot_of(b"small", b"large"))
    return group


def test_evictions_for_a_quota_raise_the_shards_floor_only_after_catching_up() -> None:
    group = plain_group()
    group.lonely, slots = {3}, group.nodes[3].slots
    group.miss_a_set()
    for number in range(12):
        group.writer.set(f"k{number}", bytes(10_000))
        group.live(1)
    floor_us = slots.floor_of(slot("k0"))
    assert floor_us > slots.floor_of(base_slot("set")) == 0
    group.lonely, group.down = set(), {0}
    group.live(40)
    assert base_slot("set") in slots.keys
    assert slots.shards[0].plain_floor_us >= floor_us
    assert not slots.shards[0].namespace_floors


@pytest.mark.parametrize("is_exact", [False, True])
def test_the_floor_of_a_namespace_is_enforced_reported_stored_and_undone(is_exact: bool) -> None:
    group, key = (exact_group(), slot_of(b"small", b"large")) if is_exact else (plain_group(), slot("k"))
    group.writer.set("k", b"v")
    group.advance(60_000_000)
    node, restarted = group.nodes[0], group.start(1, floor_us=0).slots
    slots, shard, stored = node.slots, node.slots.shards[0], node.slots.current[key]
    slots.journal = Journal()
    slots.drop(key)
    assert (shard.plain_floor_us, shard.exact_floor_us, shard.floor_us) == (0, 0, stored.time_us)
    assert commit.store(node, parse_header(stored.header), stored, group.now_us) == m.EVICTED
    assert slots.floors.reported(shard, is_exact=is_exact) == {key[: 1 + key[0]]: stored.time_us}
    load_shard(restarted, 0, *stored_shard(slots, shard))
    slots.undo(slots.journal)
    assert (slots.floor_of(key), restarted.floor_of(key), restarted.shards[0].slot_floors) == (0, stored.time_us, {})


def test_an_entry_that_exceeds_a_quota_does_not_delay_catching_up() -> None:
    group = plain_group()
    slots = group.nodes[3].slots
    slots.memory.pools[1].bytes_max = 1000
    group.writer.set("k", bytes(10_000))
    group.live(10)
    assert slots.shards[0].caught_up_us
    assert not slots.current


@pytest.mark.parametrize("has_refused", [False, True])
def test_a_full_exact_namespace_forgets_alone_while_the_node_is_behind(has_refused: bool) -> None:
    group = exact_group()
    group.live(3)
    group.down, group.starved, slots = {C}, {C}, group.nodes[C].slots
    assert group.change(put(b"missed"))
    group.down = set()
    group.live(1)
    for key in (SMALL, lock_slot("other")):
        assert group.change(put(b"v"), key)
        assert group.change(delete(), key)
    group.live(10)
    if has_refused:
        assert not group.change(put(bytes(50_000)), slot_of(b"small", b"too large"))
    group.live(20)
    assert SMALL not in slots.current
    assert C in group.holders("other")
    assert slots.floor_of(SMALL) > slots.floor_of(lock_slot()) == 0
    reply = group.nodes[C].handle(m.Fences(1, group.configuration.digest, [], [SMALL, lock_slot()]), group.now_us)
    assert isinstance(reply, m.FencesReply)
    assert [each.fence_us for each in reply.slots] == [slots.floor_of(SMALL), 0]
    group.starved = set()
    group.live(30)
    assert C in group.holders()
    assert not slots.shards[0].namespace_floors


def test_an_exact_entry_that_exceeds_a_quota_keeps_no_other_tombstone() -> None:
    group = exact_group()
    group.nodes[C].slots.memory.pools[1].bytes_max = 85_000
    assert group.change(put(bytes(8_000)), SMALL)
    group.live(1)
    assert group.change(put(b"v"))
    assert group.change(delete())
    group.live(45)
    assert SMALL not in group.nodes[C].slots.current
    assert not group.holders()
