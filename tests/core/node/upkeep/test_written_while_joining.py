"""§9: a joining node gets the writes that complete while it joins, although its floor is above them.

Otherwise the node would lack such an entry and have a floor above it, so the next joining node would doubt the entry.
Then two planned changes in a row could lose entries without any failure.
"""

import pytest
from msgspec.structs import replace

from quorumcache.core import messages as m
from quorumcache.core.client.outcome import Decided, Written
from quorumcache.core.node.upkeep.recovery import Recovery, settling_us
from tests.core.exact_groups import FIRST, Joining, moved
from tests.core.node.upkeep.late_reports import FOUR, copy_of
from tests.support import fields
from tests.support.batches import SECOND_US
from tests.support.cluster import slot
from tests.support.epoch_change import Move, with_nodes
from tests.support.exact import lock_slot, put
from tests.support.exact_epochs import ask
from tests.support.membership import Person, World
from tests.support.steps import finish

KEYS = [f"k{i}" for i in range(5)]


def exchange(world: World, joining: Joining, recovery: Recovery) -> None:
    """Let the recovery ask the members of the old group, and give it their answers."""
    recovery.wake(world.now_us)
    while recovery.outbox:
        sent, recovery.outbox = recovery.outbox, []
        for peers, request in sent:
            for peer in peers:
                reply = world.ask(joining.node.key, joining.before.nodes[peer].key, request)
                if reply is not None:
                    recovery.receive(peer, reply, world.now_us)


@pytest.mark.parametrize("leaver_is_gone", [False, True])
def test_a_joining_node_gets_writes_below_its_floor(leaver_is_gone: bool) -> None:
    world = moved(locked=False)
    joining = Joining(world)
    slots, shard = joining.node.slots, joining.node.slots.shards[0]
    recovery = Recovery(joining.node, world.now_us, first_id=9, joined=(0,), before=FIRST)
    exchange(world, joining, recovery)
    joining.hear([0, 1, 2, 3])
    writer = Person(world, "w1")
    for key in KEYS:
        writer.set(key, b"v")
        assert isinstance(ask(writer, put(b"v"), key), Decided)
    names = [make(key) for key in KEYS for make in (slot, lock_slot)]
    assert not any(name in slots.current for name in names), "all of these writes must be below the floor"
    assert shard.recovering
    if leaver_is_gone:
        gone = FIRST.nodes[3].key
        world.is_lost = lambda source, target: gone in (source, target)
    world.advance(settling_us(FIRST))
    exchange(world, joining, recovery)
    world.advance(2 * FIRST.op_time_us)
    exchange(world, joining, recovery)
    assert recovery.finished
    assert not shard.recovering
    assert all(name in slots.current for name in names)


def test_a_node_that_joins_repeats_its_second_question_until_the_old_group_answers() -> None:
    world = moved(locked=False)
    joining = Joining(world)
    recovery = Recovery(joining.node, world.now_us, first_id=9, joined=(0,), before=FIRST)
    exchange(world, joining, recovery)
    world.is_lost = lambda source, target: True
    for wait_us in (settling_us(FIRST), 2 * FIRST.op_time_us):
        assert not recovery.finished
        world.now_us += wait_us
        exchange(world, joining, recovery)
    assert not recovery.finished
    world.is_lost = lambda source, target: False
    world.now_us += 2 * FIRST.op_time_us
    exchange(world, joining, recovery)
    assert recovery.finished


class Quiet(Move):
    """A change in which node 7 replaces node 3, and asks nobody by itself."""

    def _recover(self, node: object, joined: tuple[int, ...], now_us: int) -> None:
        pass


@pytest.mark.parametrize("kind", ["test", "map"])
def test_a_joining_node_takes_no_old_entry_when_it_asks_for_recent_ones(kind: str) -> None:
    """§7: When a joining node asks only for recent entries, it takes no old one.

    The lying node 1 reports a replaced entry. The correct nodes do not report its replacement, which is not recent
    either. Node 2 missed the replacement. If the joining node took the replaced entry, it would form a quorum for that
    entry with nodes 1 and 2.
    """
    move = Quiet(with_nodes(FOUR, [0, 1, 2, 7]), FOUR)
    old, new = move.old, move.new
    writer = old.client()

    def write(value: bytes) -> None:
        token = writer.write("k", value) if kind == "test" else fields.put(writer, kind, b"a", value)
        assert isinstance(finish(writer, token), Written)

    write(b"old")
    liar = copy_of(old.nodes[1])
    old.down.add(2)
    if kind != "test":
        assert isinstance(finish(writer, fields.delete_key(writer, kind)), Written)
    write(b"new")
    old.now_us += 60 * SECOND_US
    for index in range(4):
        move.seal(index)
    for index in range(4):
        move.activate(index)
    joiner = new.nodes[3]
    recovery = Recovery(joiner, new.now_us, first_id=1, joined=(0,), before=FOUR)
    while not recovery.finished:
        recovery.wake(new.now_us)
        sent, recovery.outbox = recovery.outbox, []
        for peer, request in [(peer, request) for peers, request in sent for peer in peers]:
            assert isinstance(request, m.Report)
            if peer == 3 and not request.since_us:
                continue  # Node 3 is slow, so the liar is one of the three reporters and can cast doubt on every entry.
            if peer != 1:
                reply = move.report(peer, request, new.now_us, joiner.key)
            elif request.since_us:
                reply = liar.handle(replace(request, since_us=0), new.now_us)
            else:  # At first the liar claims a high floor, to keep every entry from the joining node.
                reply = m.ReportReply(request.id, new.now_us, new.now_us, [], False)
            recovery.receive(peer, reply, new.now_us)
        new.now_us += 50_000
    assert not joiner.slots.current
