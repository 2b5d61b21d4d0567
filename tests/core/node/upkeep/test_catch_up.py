"""A node catches up before it forgets (§7), and drops the keys that its peers have dropped (§8, rule 11)."""

import pytest

from quorumcache.core import messages as m
from quorumcache.core.client.outcome import Failed, Written
from quorumcache.core.node.state import NodeLimits
from quorumcache.core.node.store.journal import Journal
from quorumcache.storage.shard_rows import load_shard, stored_shard
from tests.core.node.recovery import Restart
from tests.support.cluster import slot
from tests.support.fields import base_slot, delete_key, evict_at, put, value_of
from tests.support.group import Group
from tests.support.steps import finish

S = 1_000_000


def test_a_node_reaps_only_after_it_has_fetched_what_it_missed() -> None:
    group = Group()
    group.lonely = {3}
    group.miss_a_set()
    group.live(60)
    assert list(group.nodes[3].slots.shards[0].slots) == [slot("other")]
    group.lonely, group.down = set(), {0}
    group.live(30)
    assert list(group.nodes[3].slots.shards[0].slots) == [base_slot("set")]


def test_a_comparison_with_a_recovering_peer_does_not_count() -> None:
    group = Group()
    group.start(0)
    group.down, group.lonely = {1}, {0}
    group.live(60)
    assert group.nodes[3].slots.shards[0].caught_up_us == 0


def test_a_liar_that_lists_slowly_and_without_end_does_not_stop_reaping() -> None:
    group = Group()
    finish(group.writer, group.writer.delete("other"))
    machine = group.machines[3]
    for number in range(60):  # The node gets one answer in each second.
        group.now_us += S
        machine.wake(group.now_us)
        for _ in range(len(machine.outbox)):
            (peer,), request = machine.outbox.pop(0)
            reply = group.nodes[peer].handle(request, group.now_us)
            if peer == 0 and isinstance(request, m.ShardSums):
                reply = m.ShardSumsReply(request.id, group.now_us, b"?" * 16)
            elif peer == 0 and isinstance(request, m.ShardList):
                reply = m.ShardListReply(request.id, group.now_us, [m.Named(slot(f"{number:03}"), bytes(32), 1)], True)
            machine.receive(peer, reply, group.now_us)
        group.nodes[3].tick(group.now_us)
    assert not group.nodes[3].slots.current


def test_a_shard_that_is_always_being_written_is_reaped_too() -> None:
    group = Group()
    finish(group.writer, group.writer.delete("other"))
    for number in range(90):
        group.down = {3} if number % 2 else set()
        group.writer.set(f"busy {number % 2}", b"v")
        group.down = set()
        group.live(1)
    assert slot("other") not in group.nodes[3].slots.current


def test_a_full_node_reaps_early_instead_of_evicting() -> None:
    group = Group(NodeLimits(bytes_max=30_000))
    group.lonely = {0, 1, 2, 3}
    group.writer.set("live", b"v")
    for number in range(40):
        assert isinstance(finish(group.writer, group.writer.delete(f"k{number}")), Written)
        group.live(1)
    slots = group.nodes[0].slots
    assert slots.reaper.reaped_count > 0
    assert slots.evictor.evicted_count == 0


@pytest.mark.parametrize("dead", [set(), {0}], ids=["all up", "one dead"])
def test_a_node_that_missed_100_deletions_drops_those_keys(dead: set[int]) -> None:
    group = Group()
    writer, names = group.writer, [f"k{number}" for number in range(99)]
    for name in (*names, "kept"):
        writer.write(name, b"v")
    finish(writer, put(writer, "set", b"a"))
    group.down = {3}
    for name in names:
        writer.delete(name)
    finish(writer, delete_key(writer, "set"))
    group.live(60)
    assert (len(group.nodes[1].slots.current), len(group.nodes[3].slots.current)) == (1, 102)
    group.down = dead
    group.live(60)
    assert list(group.nodes[3].slots.current) == [slot("kept")]


def test_a_large_set_below_the_floor_comes_back_from_q_peers() -> None:
    """Nodes of earlier versions have such floors on their disks."""
    group = Group()
    group.miss_a_set(members=600)
    group.nodes[3].slots.drop(slot("other"))
    group.live(30)
    assert len(group.nodes[3].slots.keys[base_slot("set")].fields) == 600


@pytest.mark.parametrize("are_full", [False, True])
def test_only_full_nodes_give_up_a_key_that_one_peer_has_dropped(are_full: bool) -> None:
    group = Group()
    finish(group.writer, put(group.writer, "set", b"old"))
    evict_at(group, 0, "set")
    for node in () if are_full else group.nodes.values():
        node.slots.memory.pool_of(base_slot("set")).evicted_us = 0
    group.down = {3}
    assert isinstance(finish(group.writer, put(group.writer, "set", b"new")), Written if are_full else Failed)
    group.down = set()
    assert value_of(group.writer, "set") == {b"new" if are_full else b"old"}


def test_the_plain_floor_is_stored_and_undone_with_the_floor() -> None:
    slots, restarted = (Group().nodes[0].slots for _ in range(2))
    shard = slots.shards[0]
    slots.floors.raise_plain(shard, 100)
    slots.floors.raise_promises(shard, 300)
    slots.journal = Journal()
    slots.floors.raise_plain(shard, 200)
    load_shard(restarted, 0, *stored_shard(slots, shard))
    slots.undo(slots.journal)
    assert [(each.plain_floor_us, each.floor_us) for each in (shard, restarted.shards[0])] == [(100, 300), (200, 300)]


def test_a_node_whose_recovery_gets_no_reports_gives_up_only_when_it_is_full() -> None:
    restart = Restart()
    restart.cluster.down, restart.node.slots.memory.bytes_max = {3}, 10_000
    restart.run()
    client, given_up = restart.cluster.client(), []
    for number in range(10):
        assert isinstance(finish(client, client.write(f"k{number}", b"v")), Written)
        given_up.append(restart.recovery.given_up_count)
        restart.cluster.advance(3 * S)
    assert (given_up[1], given_up[-1]) == (0, 1)


def test_a_key_can_begin_again_if_one_peer_has_reaped_its_deletion_and_one_has_not() -> None:
    group = Group()
    assert isinstance(finish(group.writer, put(group.writer, "set", b"old")), Written)
    group.down = {2}
    assert isinstance(finish(group.writer, delete_key(group.writer, "set")), Written)
    group.now_us += 20 * S
    group.nodes[1].slots.drop(base_slot("set"))
    group.down = {3}
    other = group.client("w2")
    assert isinstance(finish(other, put(other, "set", b"new")), Written)
    assert value_of(other, "set") == {b"new"}
