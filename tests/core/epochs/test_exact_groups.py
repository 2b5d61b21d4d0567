"""§17, "Epochs": the group of an exact namespace changes while its nodes run.

A joining node votes only after it was told what the old group has locked. Votes of the old group stay valid, under the
numbers that its nodes had then.
"""

import pytest

from quorumcache.core import messages as m
from quorumcache.core.client.outcome import Decided, Unchanged
from quorumcache.core.config import amend
from quorumcache.core.messages.verification import verify_lock
from quorumcache.core.model import Malformed
from quorumcache.core.node.node import Node
from quorumcache.core.node.upkeep.epoch_state import carry
from quorumcache.core.node.upkeep.exact.recovery import ExactRecovery
from quorumcache.core.proofs import certificate
from quorumcache.core.proofs.certificate import Verifier
from quorumcache.core.proofs.seals import check_movable
from quorumcache.storage.shard_rows import load_shard, stored_shard
from quorumcache.wire.keys import verify
from tests.core.exact_groups import FIRST, JOINER, REPLACED, Joining, moved
from tests.support.batches import passed_on
from tests.support.cluster import key_of
from tests.support.epoch_change import with_nodes
from tests.support.exact import Hand, add, exact_configuration, lock_slot, plus, put
from tests.support.exact_epochs import ask, begin, dies_before_its_commit, revoking, value, without
from tests.support.membership import Person, World, harmless, order


def without_node(world: World, index: int) -> None:
    key = FIRST.nodes[index].key
    world.is_lost = lambda source, target: key in (source, target)


def test_nodes_may_come_and_go() -> None:
    for nodes in ([0, 1, 2, 3, 4], [0, 1, 2, 7], [1, 0, 2, 3]):
        check_movable(with_nodes(FIRST, nodes), FIRST)


def test_a_joining_node_learns_the_groups_locks() -> None:
    """A joining node learns which headers the old group has locked, and protects them.

    Two of the nodes that granted the header are gone. Without the joining node, the others could decide another header.
    """
    world = moved()
    joining = Joining(world)
    assert joining.is_silent
    assert joining.hear([0, 1, 3])
    assert not joining.is_silent
    world.advance(3_000_000)
    without_node(world, 0)
    outcome = ask(Person(world, "w2"), add(b"other"))
    assert isinstance(outcome, Unchanged), outcome
    assert value(outcome) == b"dead"


def test_a_joining_node_votes_only_after_2f_plus_1_reports() -> None:
    world = moved()
    joining = Joining(world)
    assert not joining.hear([0, 3])
    hand = Hand(REPLACED, world.now_us)
    reply = joining.node.handle(hand.vote(), world.now_us)
    assert isinstance(reply, m.BallotReply)
    assert reply.code == m.SILENT
    assert joining.hear([0, 1, 3])


def test_remaining_members_need_not_wait_for_a_joining_node() -> None:
    world = moved(locked=False)
    Joining(world)
    assert value(ask(Person(world, "w1"), plus())) == b"1"


def test_a_joining_node_votes_in_no_earlier_ballot() -> None:
    """A joining node has a floor above all ballots in which it, or the node that it replaces, may have voted."""
    world = moved(locked=False)
    joined_us = world.now_us
    joining = Joining(world)
    joining.hear([0, 1, 2, 3])
    world.advance(3_000_000)
    for at_us, code in ((joined_us + FIRST.max_skew_us, m.BELOW_FLOOR), (joined_us + 2 * FIRST.max_skew_us + 1, 0)):
        reply = joining.node.handle(Hand(REPLACED, at_us).vote(), world.now_us)
        assert isinstance(reply, m.BallotReply)
        assert reply.code == code


def test_a_joining_node_gives_no_report_until_it_has_recovered() -> None:
    world = moved()
    joining = Joining(world)
    request = m.ExactReport(1, REPLACED.digest, 0)
    assert isinstance(joining.node.handle(request, world.now_us), m.Reject)
    joining.hear([0, 1, 2, 3])
    reply = joining.node.handle(request, world.now_us)
    assert isinstance(reply, m.ExactReportReply)
    assert reply.items


def test_a_node_that_sealed_while_recovering_gives_no_report() -> None:
    world = World(FIRST)
    leaves = FIRST.nodes[3].key
    world.start(leaves, FIRST, started_us=world.now_us)
    order(world, REPLACED)
    world.advance(100_000)
    request = m.ExactReport(1, FIRST.digest, 0)
    assert isinstance(world.ask(JOINER.public, leaves, request), m.Reject)
    assert isinstance(world.ask(JOINER.public, FIRST.nodes[0].key, request), m.ExactReportReply)


def test_old_votes_are_checked_with_the_old_node_numbers() -> None:
    """Votes of the old epoch are checked with the old numbers of the nodes and the old id of the group."""
    turned = with_nodes(FIRST, [7, 2, 1, 0])
    world = moved(turned)
    instances = world.nodes[FIRST.nodes[0].key].node.slots.instances
    assert instances is not None
    locked = instances.get(lock_slot()).locked
    assert locked is not None
    chain = [turned, FIRST]
    assert verify_lock(Verifier(verify, chain), turned, locked).slot == lock_slot()
    with pytest.raises(Malformed):
        verify_lock(Verifier(verify, [turned]), turned, locked)
    joining = Joining(world, (FIRST, turned))
    joining.hear([0, 1, 2, 3])
    world.advance(3_000_000)
    assert value(ask(Person(world, "w2"), add(b"other"))) == b"dead"


def test_an_entry_locked_in_another_group_stays_verifiable() -> None:
    """An entry with an intent of one group and grants of the next can be verified however many epochs follow."""
    world = moved()
    Joining(world).hear([0, 1, 2, 3])
    world.advance(3_000_000)
    assert value(ask(Person(world, "w2"), add(b"other"))) == b"dead"
    chain = [FIRST, REPLACED]
    for _ in range(6):
        chain.append(harmless(chain[-1]))
    stored = world.nodes[FIRST.nodes[0].key].node.slots.current[lock_slot()]
    assert Verifier(verify, chain).check_entry(stored.entry()).slot == lock_slot()


def test_a_lock_too_old_to_verify_silences_a_joining_node_in_that_slot_only(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(certificate, "EPOCHS_BACK", 4)
    world = World(FIRST)
    dies_before_its_commit(world, Person(world, "w1"), add(b"dead"))
    chain = [FIRST]
    for _ in range(4):
        chain.append(harmless(chain[-1]))
        order(world, chain[-1])
        world.advance(100_000)
    chain.append(with_nodes(chain[-1], [0, 1, 2, 7]))
    order(world, chain[-1])
    world.advance(100_000)
    joining = Joining(world, chain)
    assert joining.hear([0, 1, 2, 3])
    instances = joining.node.slots.instances
    assert instances is not None
    assert instances.doubtful == {lock_slot()}
    assert not instances.is_silent(lock_slot("other"))


def test_a_joining_node_ignores_a_revoked_writers_entries_and_locks() -> None:
    """A joining node ignores what a newly revoked writer had written or locked.

    The node that left still reports it, and the others have dropped it. This puts no slot in doubt.
    """
    world = World(FIRST)
    assert isinstance(ask(Person(world, "w3"), put(b"bad")), Decided)
    dies_before_its_commit(world, Person(world, "w3"), put(b"worse"))
    after = amend.successor_of(FIRST, nodes=REPLACED.nodes, writers=revoking(FIRST, "w3").writers)
    order(world, after)
    world.advance(100_000)
    joining = Joining(world, (FIRST, after))
    assert joining.hear([0, 1, 3])
    assert not joining.is_silent
    assert lock_slot() not in joining.node.slots.current
    world.advance(3_000_000)
    assert isinstance(ask(Person(world, "w1"), add(b"good")), Decided)


def test_a_node_that_rejoins_learns_the_locks_again() -> None:
    """A node that left and joins again is silent until it was told what is locked.

    It no longer has its old votes. It does not need them, because its floor is above their ballots.
    """
    world = moved()
    Joining(world).hear([0, 1, 2, 3])
    slots = world.nodes[FIRST.nodes[3].key].node.slots
    assert slots.instances is not None
    back = with_nodes(REPLACED, [0, 1, 2, 3])
    fresh = Node(back, 3, key_of("node 3").sign, Verifier(verify, [back]), started_us=None)
    former = Node(REPLACED, 0, key_of("node 3").sign, fresh.verifier, started_us=None)
    assert carry(former.slots, fresh.slots, key_of("node 3").public, world.now_us, fresh.verifier.chain).joined == (0,)
    assert fresh.slots.instances is not None
    assert fresh.slots.instances.is_silent(lock_slot())
    assert fresh.slots.shards[0].floor_us >= world.now_us + 2 * FIRST.max_skew_us


def test_a_joining_node_continues_to_join_after_a_restart_with_stored_state() -> None:
    """After a start with stored state, a joining node still knows what it joined, and continues to ask.

    For a start without state, see tests/core/node/upkeep/test_joined_and_lost.py.
    """
    world = moved()
    joining = Joining(world)
    slots, again = joining.node.slots, Node(REPLACED, 3, JOINER.sign, joining.node.verifier, started_us=None).slots
    load_shard(again, 0, *stored_shard(slots, slots.shards[0]))
    assert again.instances is not None
    assert (again.instances.joining, again.instances.silent, again.behind) == ({0}, {0}, [0])
    joining.hear([0, 1, 2, 3])
    assert stored_shard(slots, slots.shards[0])[1] & 6 == 0


def test_a_joining_node_answers_recovering_below_its_floor_until_it_has_its_reports() -> None:
    """Until a joining node has its reports, it answers RECOVERING to commits below its floor, not EVICTED.

    EVICTED would confirm that the node never shows an older entry, but a report may still bring one.
    """
    world = moved()
    joining = Joining(world)
    joining.node.slots.activate(joining.node.slots.shards[0])
    late = Hand(FIRST, world.now_us, key="without a lock").commit()
    late.configuration = REPLACED.digest
    for told, code in ((False, m.RECOVERING), (True, m.EVICTED)):
        if told:
            joining.hear([0, 1, 2, 3])
        reply = joining.node.handle(late, world.now_us)
        assert isinstance(reply, m.CommitReply)
        assert reply.codes == bytes([code])


def test_an_unsealed_node_gives_no_report_to_joining_nodes() -> None:
    """Before a node seals its epoch, it reports a shard only to members of the shard's group.

    The node may still accept writes, which a report to a joining node would lack. It is not enough that the asking node
    is in the configuration, because a joining node may already serve other shards.
    """
    five = exact_configuration(nodes=5)
    (other,) = {info.index for info in five.nodes}.difference(five.shard_groups[0].members)
    member = five.shard_groups[0].members[0]
    world = World(five)
    for request in (m.ExactReport(1, five.digest, 0), m.Report(1, five.digest, 0)):
        reply = world.ask(five.nodes[other].key, five.nodes[member].key, request)
        assert isinstance(reply, m.Reject)
        assert reply.code == m.NOT_ALLOWED
        within = world.ask(five.nodes[five.shard_groups[0].members[1]].key, five.nodes[member].key, request)
        assert isinstance(within, m.ExactReportReply | m.ReportReply)


def test_nothing_older_replaces_a_revoked_writers_entry() -> None:
    """If a joining node dropped an entry because its writer was revoked, the node takes nothing older in that slot.

    The node may have confirmed the commit of the dropped entry, and an older value must not return after that.
    So the node takes neither older entries nor older locks from reports.
    """
    world = World(FIRST)
    assert isinstance(ask(Person(world, "w1"), put(b"old")), Decided)
    order(world, REPLACED)
    world.advance(100_000)
    joining = Joining(world)
    world.advance(3_000_000)
    without(world, (m.Commit, m.CommitAll), range(1, 3))
    begin(Person(world, "w2"), put(b"new"))
    world.advance(100_000)
    new = world.nodes[FIRST.nodes[0].key].node.slots.current[lock_slot()].entry()
    before = joining.node.slots
    assert joining.node.handle(passed_on(new, REPLACED), world.now_us).codes == bytes([m.OK])
    last = revoking(REPLACED, "w2")
    node = joining.node = Node(last, 3, JOINER.sign, Verifier(verify, [last, REPLACED, FIRST]), started_us=None)
    carry(before, node.slots, JOINER.public, world.now_us, node.verifier.chain)
    joining.recovery = ExactRecovery(node, world.now_us, first_id=1, joined=(0,), before=FIRST)
    assert joining.hear([1, 2, 3])
    assert not joining.is_silent
    assert lock_slot() not in node.slots.current


@pytest.mark.parametrize("first", [[0, 1, 2, 3], [0, 1, 2], [0, 2, 3]], ids=["all", "late leaver", "late member"])
def test_a_joining_node_ignores_an_entry_that_q_old_members_have_lost(first: list[int]) -> None:
    """Node 2 has missed the write of a writer that is then revoked. The new group alone could not settle that."""
    world = World(FIRST)
    assert isinstance(ask(Person(world, "w1"), put(b"old")), Decided)
    without_node(world, 2)
    assert isinstance(ask(Person(world, "w3"), put(b"bad")), Decided)
    world.is_lost = lambda source, target: False
    after = amend.successor_of(FIRST, nodes=REPLACED.nodes, writers=revoking(FIRST, "w3").writers)
    order(world, after)
    world.advance(100_000)
    assert lock_slot() in world.nodes[FIRST.nodes[2].key].node.slots.current
    joining = Joining(world, (FIRST, after))
    for answering in (first, first, *[range(4)] * 4):
        joining.hear(answering)
    assert not joining.is_silent
    assert lock_slot() not in joining.node.slots.current


@pytest.mark.parametrize("rule", ["SlotReport.shows", "ExactRecovery._may_still_report"])
def test_mutant_that_does_without_the_last_old_member_is_caught(monkeypatch: pytest.MonkeyPatch, rule: str) -> None:
    monkeypatch.setattr(f"{ExactRecovery.__module__}.{rule}", lambda *_: False)
    with pytest.raises(AssertionError, match="is_silent"):
        test_a_joining_node_ignores_an_entry_that_q_old_members_have_lost([0, 1, 2])
