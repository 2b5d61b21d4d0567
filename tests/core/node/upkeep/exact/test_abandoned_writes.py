"""A dead client, an absence or one lost disk blocks no exact key (§17, obsolete entries, rules 4 and 6 to 8)."""

import msgspec
import pytest

from quorumcache.core import messages as m
from quorumcache.core.model import DELETE, slot_of
from quorumcache.core.node.store.exact.agreement import Agreement
from quorumcache.core.node.store.records import Instance
from quorumcache.core.node.store.slots import Slots
from quorumcache.core.node.upkeep.exact.entries_beside_locks import slot_before
from quorumcache.storage.shard_rows import load_shard, stored_shard
from tests.core.node.upkeep.exact.test_obsolete_entries import A, B, C, Group, Z, calls_all_obsolete, missed_write
from tests.support.exact import Hand, add, delete, lock_slot, put


def abandoned(*, is_stored: bool) -> Group:
    """Return a group in which the locks of B and C have lapsed. A is down, and has the entry if it `is_stored`."""
    group = Group()
    group.live(3)
    write = Hand(group.configuration, group.now_us)
    assert [group.answer(index, write.lock()).code for index in (A, B, C)] == [m.OK] * 3
    if is_stored:
        group.answer(A, write.commit())
    group.down = {A}
    group.live(90)
    assert all(group.instances(index).get(lock_slot()).lapsed_us for index in (B, C))
    return group


def test_an_entry_that_only_an_absent_node_has_reaches_all_nodes_when_it_returns() -> None:
    group = abandoned(is_stored=True)
    group.reboot(A)
    group.live(20)
    assert group.holders() == {A, B, C, Z}
    assert group.change(put(b"next"))


def test_a_lapsed_lock_does_not_keep_the_next_writer_waiting_for_the_absent_node() -> None:
    group = abandoned(is_stored=True)
    assert group.change(add(b"next"))
    group.reboot(A)
    group.live(20)
    assert all(node.slots.current[lock_slot()].salted.endswith(b"next") for node in group.nodes.values())


def test_a_lapsed_lock_outlasts_a_vote_for_another_header() -> None:
    group = abandoned(is_stored=True)
    assert group.answer(B, Hand(group.configuration, group.now_us).vote()).code == m.OK
    group.live(10)
    assert group.instances(B).get(lock_slot()) == group.instances(C).get(lock_slot())


def test_a_lapsed_lock_leaves_once_no_peer_has_its_entry() -> None:
    group = abandoned(is_stored=False)
    group.reboot(A)
    group.live(40)
    assert [node.slots.memory.promises_bytes for node in group.nodes.values()] == [0] * 4


def test_a_lapsed_lock_makes_room_for_a_vote() -> None:
    group = abandoned(is_stored=False)
    memory = group.nodes[B].slots.memory
    memory.promises_bytes_max = memory.promises_bytes
    assert group.answer(B, Hand(group.configuration, group.now_us, key="x").vote()).code == m.OK
    assert not group.instances(B).get(lock_slot()).lapsed_us


def test_a_stored_vote_keeps_its_bytes_because_storage_adds_up_their_checksums() -> None:
    encode = msgspec.msgpack.encode
    assert encode(Instance(b"b", b"d")) == encode({"promised": b"b", "voted": b"d", "locked": None})


def test_the_exact_floor_and_a_loss_of_state_outlast_a_reboot() -> None:
    group = Group()
    group.wipe(A)
    slots = group.nodes[A].slots
    shard = slots.shards[0]
    slots.floors.raise_plain(shard, shard.floor_us + 5)
    again = Slots(group.configuration, floor_us=0, recovering=False, bytes_max=1 << 20, promises_max=10)
    load_shard(again, 0, *stored_shard(slots, shard))
    assert (again.shards[0].exact_floor_us, again.instances.lost, again.shards[0].slot_floors) == (
        shard.floor_us - 5,
        {0},
        {},
    )


def test_a_node_that_missed_a_write_forgets_nothing_later_so_one_lost_disk_blocks_no_key() -> None:
    group = Group()
    group.down, group.starved = {C}, {C}
    assert group.change(put(b"live"))
    group.down = set()
    assert group.change(put(b"v"), "other")
    assert group.change(delete(), "other")
    group.live(45)
    assert group.holders("other") == {C}
    group.wipe(A)
    group.starved = set()
    group.live(40)
    assert (group.holders(), group.holders("other")) == ({A, B, C, Z}, set())


def test_a_tombstone_stays_until_2f_peers_have_it() -> None:
    group = Group()
    assert group.change(put(b"old"))
    group.live(2)
    old = group.nodes[A].slots.current[lock_slot()].header
    deletion = Hand(group.configuration, group.now_us, after=old, value=b"", kind=DELETE)
    for index in (A, B):
        group.answer(index, deletion.commit())
    group.starved = {C, Z}
    group.live(60)
    group.starved = set()
    group.live(40)
    assert not group.holders()


@pytest.mark.parametrize("fault", ["dead", "lying"])
def test_tombstones_leave_half_full_nodes_beside_a_faulty_node(fault: str) -> None:
    group = Group().half_full()
    assert group.change(put(b"v"))
    if fault == "dead":
        group.down = {Z}
    else:
        group.lies[Z] = calls_all_obsolete
    assert group.change(delete())
    group.live(30)
    assert group.holders() <= {Z}


def test_a_node_that_missed_100_deletions_drops_them_although_its_peers_have_lapsed_locks() -> None:
    group, keys = Group().half_full(), [f"key {number}" for number in range(100)]
    for index in (B, C, Z):
        group.answer(index, Hand(group.configuration, group.now_us).lock())
    assert all(group.change(put(b"v"), key) for key in keys)
    group.down = {A}
    assert all(group.change(delete(), key) for key in keys)
    group.live(40)
    assert [len(node.slots.current) for node in group.nodes.values()] == [100, 0, 0, 0]
    group.reboot(A)
    group.live(10)
    assert not group.nodes[A].slots.current


def test_a_missed_deletion_and_one_lost_disk_block_no_key() -> None:
    group = Group().half_full()
    assert group.change(put(b"old"))
    group.down = {A}
    assert group.change(delete())
    while group.holders() != {A}:
        group.live(1)
    group.wipe(Z)
    for index in (B, C):
        group.instances(index).comparisons._confirmed.clear()  # As after a reboot.
        group.instances(index)._ends_us.clear()
    group.reboot(A)
    group.live(60)
    assert not group.holders()
    assert group.change(add(b"new"))


def test_a_node_takes_a_missed_entry_together_with_the_lock_beside_it() -> None:
    group = missed_write()
    successor = Hand(group.configuration, group.now_us, after=group.nodes[A].slots.current[lock_slot()].header)
    assert group.answer(A, successor.lock()).code == m.OK
    group.live(15)
    assert C in group.holders()
    assert group.instances(C).get(lock_slot()).locked.header == successor.header
    group.down = {A}
    assert group.change(put(b"next"))


def test_no_exact_slot_lies_between_a_slot_and_the_one_before_it() -> None:
    keys = [b"\0", b"\1", b"\xff", b"\0\0", b"a\xff", b"b\0"]
    slots = sorted(slot_of(namespace, key) for namespace in (b"a", b"b") for key in keys)
    assert [min(each for each in slots if each > slot_before(slot)) for slot in slots] == slots


def test_a_tombstone_that_one_node_keeps_for_longer_is_hidden_from_clients() -> None:
    group = Group().half_full()
    group.down = {Z}
    group.instances(C).agreement = NeverAgrees()
    assert group.change(put(b"v"))
    assert group.change(delete())
    group.live(45)
    assert group.holders() == {C}
    read = m.ReadFull(1, group.configuration.digest, [lock_slot()])
    askers = (b"", group.configuration.nodes[A].key)
    assert [group.nodes[C].handle(read, group.now_us, key).answers[0].entry is None for key in askers] == [True, False]
    assert group.change(add(b"new"))


class NeverAgrees(Agreement):
    def reached_us(self, shard: int, count: int) -> int:
        return 0


@pytest.mark.parametrize("is_fence_named", [False, True])
def test_a_lock_beside_a_tombstone_lapses_unless_that_breaks_a_named_fence(is_fence_named: bool) -> None:
    group = Group()
    assert group.change(put(b"v"))
    assert group.change(delete())
    group.live(1)
    write = Hand(group.configuration, group.now_us, after=group.nodes[A].slots.current[lock_slot()].header)
    assert group.answer(A, write.lock()).code == m.OK
    group.instances(A).named_fences_us[0] = group.now_us * is_fence_named
    group.live(30)
    assert not group.holders()
    assert group.answer(A, write.commit()).codes[0] == (m.EVICTED if is_fence_named else m.OK)
