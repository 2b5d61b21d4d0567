"""Scripts about compare-and-set while a group changes (§17, "Epochs").

A node that joins may miss locks or vote in old ballots. All scripts need f = 1. Most of them replace a node.
"""

from collections.abc import Iterator

from quorumcache.core import messages as m
from quorumcache.core.client.exact.draft import Replacement
from quorumcache.core.client.outcome import Committed, Outcome
from quorumcache.core.client.transaction.marks import version_of
from quorumcache.core.model import PUT, SALT_BYTES, slot_of, stamp_of
from sim.base.record import MISS
from sim.protocol.adversary.exact import ExactProposal
from sim.protocol.adversary.scripted_answers import Role
from sim.protocol.scripts.catalogue import script
from sim.protocol.scripts.director import LANE, Director
from sim.protocol.scripts.epochs import replace_node, roles_of, until_joined
from sim.protocol.scripts.exact import locked, write_first_entry
from sim.protocol.world.exact_client import EXACT
from sim.protocol.world.nodes import NodeProcess


def _begin(director: Director) -> tuple[NodeProcess, NodeProcess, NodeProcess, NodeProcess]:
    director.lie_only("votes_for_all", "hides_locks")
    return roles_of(director)


def _add_by_rival(director: Director, unheard: NodeProcess) -> Iterator[int]:
    """Let a client add the key. The client does not hear `unheard`, the only node that knows about the lock."""
    yield 2 * director.skew_us + director.between(5_000, 50_000)
    director.cut([unheard], [director.reader])
    yield from director.ended(director.start_exact(director.reader, "add"))
    director.mend()


def _revoke(director: Director, at: NodeProcess, *, for_old_versions: bool = False) -> Iterator[int]:
    """Revoke the Byzantine writer. The reader then reads, which brings it into the new epoch."""
    director.order(director.revocation(for_old_versions=for_old_versions), at)
    yield director.between(100_000, 300_000)
    yield from director.ended(director.start_exact(director.reader, "read"))


@script("exact", epochs=True, repair=False)
def lock_of_before(director: Director) -> Iterator[int]:
    """Just enough nodes lock a header to decide it, but nobody commits it.

    One of these nodes leaves. The node that replaces it is asked to vote for another header.
    """
    here, _, leaving, joining = _begin(director)
    yield from locked(director, b"", [here.index, leaving.index])
    replace_node(director, leaving, joining, here)
    yield from until_joined(director, joining, 800_000)
    yield from _add_by_rival(director, here)


@script("exact", epochs=True, repair=False)
def ballot_of_before(director: Director) -> Iterator[int]:
    """Exactly q nodes vote for a header in a high ballot, and one of them leaves.

    Its replacement and the node that did not vote are asked to vote for and lock another header, in a lower ballot.
    Then they are asked to lock the first header.
    """
    here, there, leaving, joining = _begin(director)
    attacker = director.attacker
    before = attacker.configuration
    now_us = director.cluster.now_us
    first = ExactProposal.after_nothing(attacker, director.exact_slot, now_us)
    second = ExactProposal.after_nothing(attacker, director.exact_slot, now_us - 1_000)
    late, early = (stamp_of(now_us + share * director.skew_us // 4, attacker.key.public, 7) for share in (2, 1))
    first.vote(late, [here.index, leaving.index])
    yield director.between(3_000, 6_000)
    replace_node(director, leaving, joining, here)
    yield from until_joined(director, joining, 300_000)
    for _ in range(10):
        if attacker.configuration is not before and there.configuration is attacker.configuration:
            break
        yield 10_000
    nodes = [there.index, joining.index]
    for proposal, ballot in ((second, early), (first, late)):
        if proposal is second:
            proposal.vote(ballot, nodes)
            yield director.between(3_000, 6_000)
        proposal.lock(ballot, nodes)
        yield director.between(3_000, 6_000)


@script("exact", epochs=True, repair=False)
def votes_of_who_joined(director: Director) -> Iterator[int]:
    """A node joins, locks a header with just enough others to decide it, and loses its state.

    It then gets reports only from nodes that do not know about the lock.
    """
    here, _, leaving, joining = _begin(director)
    before = director.attacker.configuration
    replace_node(director, leaving, joining, here)
    yield from until_joined(director, joining, 800_000)
    for _ in range(20):
        if director.attacker.configuration is not before:
            break
        yield 10_000
    yield 2 * director.skew_us + director.between(5_000, 50_000)
    yield from locked(director, b"", [here.index, joining.index])
    director.cut([here], [joining])
    director.wipe_at_once(joining)
    yield director.between(100_000, 300_000)
    yield from _add_by_rival(director, here)


@script("exact", epochs=True, keeps_state=True, repair=False)
def read_while_joining(director: Director) -> Iterator[int]:
    """A reader hears only a liar, a node that missed the entry, and a joining node that has no reports yet."""
    here, there, leaving, joining = _begin(director)
    director.cut([director.writer], [there])
    yield from write_first_entry(director)
    for liar in director.liars:
        liar.role = Role(director.exact_slot)
    director.hold(m.ExactReportReply, [here, there, leaving], [joining])
    replace_node(director, leaving, joining, here)
    yield from until_joined(director, joining, 600_000, recovered=False)
    director.cut([here, leaving], [director.reader])
    yield from director.ended(director.start_exact(director.reader, "read"))


@script("exact", epochs=True, repair=False)
def revoked_lock(director: Director) -> Iterator[int]:
    """A writer locks a header that is to replace an entry, and is then revoked for old versions.

    Nobody may finish this header, and it must not block other clients.
    """
    here, _, behind, _ = roles_of(director)
    if not (first := (yield from write_first_entry(director))):
        return
    yield from locked(director, first, [here.index, behind.index])
    yield from _revoke(director, here, for_old_versions=True)
    # The lock must not block this write, so it has to succeed unless other faults disturb it.
    phase = "final" if set(director.cluster.features) <= {"epochs"} else "faults"
    yield from director.ended(director.reader.start_exact("set", director.exact_slot, phase=phase, lane=LANE, ttl_us=0))


def _revoke_amid_write(director: Director, *, is_committed: bool) -> Iterator[int]:
    """Let the Byzantine writer replace an entry. Its commit reaches one node, or all nodes after the next write."""
    here, *_ = roles_of(director)
    if not (first := (yield from write_first_entry(director))):
        return
    proposal = yield from locked(director, first)
    if is_committed:
        proposal.commit([here.index])
        yield director.between(4_000, 10_000)
    yield from _revoke(director, here)
    reader = director.reader
    phase = "final" if director.is_alone else "faults"
    director.cut(director.liars, [reader])
    yield from director.ended(director.start_exact(reader, "read"))
    yield from director.ended(reader.start_exact("set", director.exact_slot, phase=phase, lane=LANE, ttl_us=0))
    director.mend()
    proposal.commit(list(proposal.group.members))
    yield director.between(4_000, 10_000)
    yield from director.found(director.start_exact(reader, "read"))


@script("exact", epochs=True, repair=False)
def revoked_at_one_node(director: Director) -> Iterator[int]:
    """A writer is revoked when one correct node has its exact entry. The key has to work without the liars."""
    yield from _revoke_amid_write(director, is_committed=True)


@script("exact", epochs=True, repair=False)
def revoked_before_commit(director: Director) -> Iterator[int]:
    """A writer is revoked when its header is decided. Others finish that header, so its late commit changes nothing."""
    yield from _revoke_amid_write(director, is_committed=False)


@script("exact", epochs=True, repair=False, shards=1)
def revoked_with_promise(director: Director) -> Iterator[int]:
    """A writer is revoked when it has an exact lock, and a later promise for a plain key of the same shard.

    The nodes that missed the lock have the promise. With a floor above it, they would refuse the locked header.
    """
    here, there, *_ = _begin(director)
    attacker = director.attacker
    now_us = director.cluster.now_us
    proposal = ExactProposal.after_nothing(attacker, director.exact_slot, now_us)
    ballot = stamp_of(now_us + 1, attacker.key.public, 7)
    voters = [node.index for node in (there, *director.keepers)]
    proposal.vote(ballot, voters)
    yield director.between(4_000, 10_000)
    proposal.lock(ballot, voters)
    yield from director.promised(director.behind, now_us + 1_000)
    yield from _revoke(director, here)
    director.cut(director.liars, [director.reader])
    phase = "final" if director.is_alone else "faults"
    yield from director.ended(director.reader.start_exact("set", director.exact_slot, phase=phase, lane=LANE, ttl_us=0))


@script("exact", epochs=True, repair=False, op_time_ms=2000, shards=1)
def revoked_amid_transaction(director: Director) -> Iterator[int]:
    """A commit reads a writer's value. It waits for its second key until another client has seen the revocation."""
    client = director.writer
    slot = director.exact_slot
    second = slot_of(EXACT.encode(), b"copy")
    here, there, *_ = _begin(director)
    proposal = yield from locked(director, b"")
    proposal.commit(list(proposal.group.members))
    yield 2 * director.skew_us
    if (stored := here.node.slots.current.get(slot)) is None:
        return
    outcomes: list[Outcome] = []
    versions = {slot: version_of(stored.header), second: b""}
    changes = dict.fromkeys(versions, Replacement(PUT, proposal.salted[SALT_BYTES:]))
    # The liars spoil the fast read of the second key, and its full read is held back.
    for liar in director.liars:
        liar.role = Role(second)
        liar.role.shown = stored.entry()
    director.cut(director.behind, [client])
    director.hold(m.ReadFull, [client], [there, *director.keepers])
    client.core.transactions.commit(versions, changes, client.token(outcomes.append))
    yield director.between(20_000, 40_000)
    director.order(director.revocation(), here)
    yield director.between(100_000, 300_000)
    yield from director.ended(read := director.start_exact(director.reader, "read"))
    director.mend()
    director.release([client], [there, *director.keepers])
    yield director.op_time_us
    if director.is_alone and read.outcome == MISS and any(isinstance(each, Committed) for each in outcomes):
        director.cluster.fail("revocation", "a transaction has copied a value that was already revoked")
