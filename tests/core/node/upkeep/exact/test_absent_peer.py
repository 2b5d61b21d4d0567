"""A node with room keeps a deleted or expired exact entry until all peers agree (§17, obsolete entries, rule 7)."""

from collections.abc import Callable
from dataclasses import replace

import pytest

from quorumcache.core.client.exact.draft import Changer
from quorumcache.core.config.parts import Limits
from quorumcache.core.node.store.exact.instances import RETRY_STEP_US
from quorumcache.core.node.store.exact.retained_tombstones import RetainedTombstones
from tests.core.node.upkeep.exact.test_blocked_slots import replace_node, restart_with_state
from tests.core.node.upkeep.exact.test_obsolete_entries import A, B, C, Group, S, Z
from tests.support.exact import Hand, add, ask, delete, exact_configuration, lock_slot, put

ENDS = pytest.mark.parametrize("end", [delete(), put(b"brief", ttl_us=S)], ids=["deleted", "expired"])


def ended_without_a(end: Changer) -> Group:
    """Return a group whose node A has been down since before the `end` of the key, a minute ago."""
    group = Group()
    assert group.change(put(b"first"))
    group.live(2)
    group.down = {A}
    assert group.change(end)
    group.live(60)
    return group


@ENDS
def test_a_key_can_be_added_after_a_power_cut_that_one_machine_does_not_survive(end: Changer) -> None:
    group = ended_without_a(end)
    group.down.add(Z)
    for index in (A, B, C):
        restart_with_state(group, index)
    group.live(10)
    assert group.change(add(b"second"))


@ENDS
def test_the_successor_of_the_only_other_witness_gets_ready(end: Changer) -> None:
    group = ended_without_a(end)
    for index in (A, B, C):
        restart_with_state(group, index)
    replace_node(group, Z)
    group.live(70)
    assert not group.instances(Z).unsure
    assert not group.holders()


@ENDS
def test_a_kept_entry_delays_no_writer(end: Changer) -> None:
    group = ended_without_a(end)
    assert group.holders() == {A, B, C, Z}
    assert group.change(add(b"second"))


def fill_cache(group: Group) -> None:
    """Make the nodes small, and write plain values until they evict."""
    for node in group.nodes.values():
        node.slots.memory.bytes_max = 200_000
    for number in range(24):
        group.writer.set(f"plain {group.now_us} {number}", bytes(10_000))
        group.live(1)
    assert group.nodes[B].slots.evictor.evicted_count


@ENDS
def test_a_full_cache_keeps_the_entry_too(end: Changer) -> None:
    fill_cache(group := ended_without_a(end))
    group.down.add(Z)
    for index in (A, B, C):
        restart_with_state(group, index)
    group.live(10)
    assert group.change(add(b"second"))


def test_kept_entries_take_only_their_share_of_a_full_cache_until_the_peer_returns() -> None:
    group, keys = Group(), [f"key {number}" for number in range(30)]
    group.down = {A}
    for key in keys:
        assert group.change(put(b"brief", ttl_us=S), key)
    fill_cache(group)
    group.live(20)
    slots = group.nodes[B].slots
    assert slots.memory.bytes_max // 16 < slots.memory.pools[0].exact_bytes <= slots.memory.bytes_max // 8
    group.down = set()
    group.live(60)
    assert not slots.memory.pools[0].exact_bytes
    assert not group.instances(B).retained_tombstones.costs


def test_mutant_without_a_share_blocks_the_key(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(RetainedTombstones, "admit", lambda *_: False)
    with pytest.raises(AssertionError, match="second"):
        test_a_full_cache_keeps_the_entry_too(delete())


def shrink_memory(group: Group) -> None:
    for node in group.nodes.values():
        node.slots.memory.bytes_max = node.slots.memory.bytes_used * 19 // 10


@pytest.mark.parametrize("fill", [Group.half_full, shrink_memory])
def test_a_node_forgets_a_kept_entry_when_it_gets_more_than_half_full(fill: Callable[[Group], object]) -> None:
    fill(group := ended_without_a(delete()))
    group.live(6)
    assert group.holders() == {A}


def test_kept_entries_do_not_use_up_the_limit_of_their_writer() -> None:
    usual = exact_configuration()
    writers = tuple(replace(writer, limits=Limits(keys_max=4)) for writer in usual.writers)
    group = Group(configuration=replace(usual, writers=writers))
    group.down = {A}
    for number in range(6):
        assert group.change(put(b"brief", ttl_us=S), f"key {number}")
        group.live(25)
    assert 0 < len(group.nodes[B].slots.current) <= 2


def test_batched_tombstones_count_as_the_absent_peer_would_get_them() -> None:
    group, keys = Group(), [f"key {number}" for number in range(32)]
    group.down = {A}
    for change in (put(b"v"), delete()):
        for key in keys:
            ask(group.writer, change, key)
        group.writer.run()
    group.live(30)
    slots = group.nodes[B].slots
    assert len(slots.current) == len(keys)
    slots.memory.bytes_max = 3 * slots.memory.bytes_used
    group.live(6)
    assert len(slots.current) < len(keys)


def test_an_abandoned_lock_does_not_wait_for_the_absent_peer() -> None:
    group = ended_without_a(delete())
    write = Hand(group.configuration, group.now_us, after=group.nodes[B].slots.current[lock_slot()].header)
    group.answer(B, write.lock())
    assert group.instances(B).get(lock_slot()).locked
    group.live(40)
    assert not group.instances(B).get(lock_slot()).locked
    assert group.change(add(b"second"))


def test_a_node_looks_at_kept_entries_at_a_bounded_rate() -> None:
    group = ended_without_a(delete())
    times_us = [group.instances(B).retry_us(lock_slot(), group.now_us) for _ in range(1001)]
    assert times_us[-1] - times_us[0] == 1000 * RETRY_STEP_US


@pytest.mark.parametrize("is_below_floor", [True, False])
def test_a_lock_lapses_in_a_recovering_shard_only_if_no_floor_has_to_rise(is_below_floor: bool) -> None:
    group = Group()
    slots = group.nodes[B].slots
    group.answer(B, Hand(group.configuration, group.now_us).lock())
    shard = slots.shard(lock_slot())
    shard.recovering = True
    if is_below_floor:
        slots.floors.raise_exact(shard, group.now_us + S)
    group.live(40)
    assert (group.instances(B).get(lock_slot()).locked is None) == is_below_floor
