"""Scripts about compare-and-set (§17): a node has forgotten votes and locks, or a lost header comes back."""

from collections.abc import Generator, Iterator

from quorumcache.core import messages as m
from quorumcache.core.model import header_slot, header_stamp, header_time, header_writer, stamp_of, stamp_time
from quorumcache.core.node.upkeep.exact.recovery import ExactRecovery
from quorumcache.core.proofs.lineage import successor_of
from sim.base.record import OK
from sim.protocol.adversary.exact import ExactProposal
from sim.protocol.adversary.scripted_answers import Role
from sim.protocol.scripts.catalogue import script
from sim.protocol.scripts.director import Director
from sim.protocol.world.nodes import NodeProcess


def proposed(director: Director, header: bytes) -> tuple[ExactProposal, bytes]:
    """Let the Byzantine writer ask all nodes to vote for a successor of `header`.

    Return the proposal and its ballot.
    """
    attacker = director.attacker
    time_us = max(director.cluster.now_us + director.between(0, director.skew_us // 4), header_time(header) + 1)
    proposal = ExactProposal(attacker, director.exact_slot, successor_of(header), time_us)
    ballot = stamp_of(time_us + director.between(0, 1_000), attacker.key.public, director.draw.getrandbits(64))
    proposal.vote(ballot, list(proposal.group.members))
    return proposal, ballot


def locked(director: Director, header: bytes, nodes: list[int] | None = None) -> Generator[int, None, ExactProposal]:
    """Do `proposed`, and then ask `nodes`, or else all nodes, for a lock. Return the proposal."""
    proposal, ballot = proposed(director, header)
    yield director.between(4_000, 10_000)
    proposal.lock(ballot, nodes or list(proposal.group.members))
    yield director.between(4_000, 10_000)
    return proposal


def write_first_entry(director: Director) -> Generator[int, None, bytes]:
    """Write an entry to all nodes. Return its header, which is empty if the write failed."""
    director.lie_only("votes_for_all", "hides_locks")
    op = director.start_exact(director.writer, "set")
    yield from director.ended(op)
    header = op.fields[0][0] if op.outcome == OK else b""
    yield director.between(20_000, 60_000)
    return header


def pass_over_key(director: Director) -> None:
    """Let the correct nodes raise their exact floors without catching up, as nodes without room do."""
    cluster = director.cluster
    cluster.exact_history.crowded.add(director.exact_slot)
    for node in (director.forgetful, *director.keepers, *director.behind):
        slots = node.node.slots
        if slots.instances.prefixes and not (node.down or slots.frozen):
            slots.instances.note_nearly_full(cluster.now_us)
            slots.floors.raise_exact(slots.shard(director.exact_slot), cluster.now_us - 3 * director.skew_us)


def reboot(nodes: list[NodeProcess]) -> None:
    """Restart running nodes with their stored state. They lose what they knew about their peers."""
    for node in nodes:
        if not node.down:
            node.crash()
            node.restart(wipe=False)


def _votes_again(director: Director) -> Iterator[int]:
    """Wait until the forgetful node may vote again."""
    yield 3 * director.op_time_us
    while director.forgetful.recovers(ExactRecovery) and not director.forgetful.down:
        yield director.between(5_000, 20_000)
    yield director.between(5_000, 50_000)


@script("exact", repair=False)
def lock_forgotten(director: Director) -> Iterator[int]:
    """Just enough nodes lock a header to decide it, but nobody commits it.

    One of these nodes loses its state. When it may vote again, a client proposes another header for the same slot.
    """
    if not (first := (yield from write_first_entry(director))):
        return
    yield from locked(director, first, [node.index for node in (director.forgetful, *director.keepers)])
    yield from director.wipe()
    yield from _votes_again(director)
    yield from director.ended(director.start_exact(director.reader, "set"))


@script("exact", repair=False)
def old_ballot(director: Director) -> Iterator[int]:
    """One node alone grants a header, and then loses its state.

    The others decide another header. Nodes that missed this decision are then shown the old votes.
    """
    if not (first := (yield from write_first_entry(director))):
        return
    proposal, ballot = proposed(director, first)
    yield director.between(4_000, 10_000)
    proposal.lock(ballot, [director.forgetful.index])
    yield director.between(4_000, 10_000)
    yield from director.wipe()
    yield from _votes_again(director)
    director.hold(m.Vote, [director.reader], director.keepers, m.VoteAll, m.Lock, m.LockAll, m.Commit, m.CommitAll)
    yield from director.ended(director.start_exact(director.reader, "set"))
    proposal.lock(ballot, [node.index for node in director.keepers])
    yield director.between(4_000, 10_000)


@script("exact", repair=False)
def lost_and_back(director: Director) -> Iterator[int]:
    """Two clients add the same key. The lower header wins, and the other client learns that the key exists.

    When the winner's entry has expired and is forgotten, the Byzantine writer proposes the loser's header again.
    """
    director.lie_only("votes_for_all")
    correct = [director.forgetful, *director.keepers, *director.behind]
    director.hold(m.Commit, [director.writer], correct, m.CommitAll)
    first = director.start_exact(
        director.writer, "add", ttl_us=director.between(director.op_time_us, 2 * director.op_time_us)
    )
    yield 2 * director.skew_us + director.between(1_000, 20_000)
    director.hold(m.Vote, [director.reader], correct, m.VoteAll)
    second = director.start_exact(director.reader, "add")
    yield director.between(5_000, 20_000)
    director.release([director.writer], correct)
    yield from director.ended(first)
    director.release([director.reader], correct)
    yield from director.ended(second)
    asked = director.cluster.conspiracy.asked.get(director.exact_slot, [])
    lost = next((one for one in asked if header_writer(one.header) == director.reader.key.public), None)
    if lost is None or second.outcome != OK or not second.detail:
        return
    yield 5 * director.op_time_us + 10 * director.skew_us + director.between(100_000, 400_000)
    proposal = ExactProposal.found(director.attacker, lost)
    ballot = stamp_of(director.cluster.now_us, director.attacker.key.public, director.draw.getrandbits(64))
    proposal.vote(ballot, list(proposal.group.members))
    yield director.between(4_000, 10_000)
    proposal.lock(ballot, list(proposal.group.members))
    yield director.between(4_000, 10_000)
    proposal.commit([node.index for node in correct])


@script("exact", keeps_state=True, repair=False)
def read_then_forgotten(director: Director) -> Iterator[int]:
    """Only the keepers store a decided header, and one more node has locked it.

    The others forget its expired predecessor, and their floors refuse the header. A client reads, but its write-back
    does not reach the node with the lock. When that node has forgotten the slot too, the Byzantine writer starts over.
    """
    director.lie_only("votes_for_all")
    op_time_us = director.op_time_us
    kept_us = 3 * director.op_time_us + 4 * director.skew_us
    first = director.start_exact(director.writer, "set", ttl_us=op_time_us)
    yield from director.ended(first)
    if first.outcome != OK:
        return
    yield op_time_us
    granters = [node.index for node in (director.forgetful, *director.keepers)]
    yield from decide(director, first.fields[0][0], granters, [*director.keepers, *director.liars])
    yield kept_us - op_time_us // 2
    pass_over_key(director)
    director.hold(m.Commit, [director.reader], [director.forgetful])
    yield from director.ended(director.start_exact(director.reader, "read"))
    yield kept_us
    everybody = [director.forgetful, *director.keepers, *director.behind, *director.liars]
    yield from decide(director, b"", [node.index for node in everybody], everybody)


@script("exact", keeps_state=True, is_half_full=True)
def missed_for_good(director: Director) -> Iterator[int]:
    """Some nodes miss a write, and then forget its expired predecessor. Their floors refuse the live entry.

    The liars call that entry obsolete.
    """
    yield from _let_behind_miss(director, "set", first_ttl_us=director.op_time_us)


@script("exact", keeps_state=True, is_half_full=True)
def deleted_for_good(director: Director) -> Iterator[int]:
    """Some nodes miss a deletion, which the others then forget. The liars claim to hold the deleted entry too."""
    yield from _let_behind_miss(director, "drop", m.FencesReply, first_ttl_us=0)


def _let_behind_miss(director: Director, word: str, *held: type[m.Reply], first_ttl_us: int) -> Iterator[int]:
    """Write an entry to all nodes, and keep the next operation from the nodes that are behind. Then read for long."""
    director.lie_only("votes_for_all")
    yield from director.ended(director.start_exact(director.writer, "set", ttl_us=first_ttl_us))
    yield director.between(20_000, 60_000)
    director.cut([director.writer, director.reader], director.behind)
    director.hold(m.ReadFullReply, director.cluster.nodes, director.behind, *held)
    yield from director.ended(director.start_exact(director.writer, word))
    for turn in range(24):
        yield director.op_time_us
        if first_ttl_us and turn == 2:
            pass_over_key(director)
        yield from director.ended(director.start_exact(director.reader, "read"))


def decide(director: Director, header: bytes, granters: list[int], holders: list[NodeProcess]) -> Iterator[int]:
    """Let the Byzantine writer lock a successor of `header` at `granters`, and commit it at `holders`."""
    attacker = director.attacker
    proposal = ExactProposal(attacker, director.exact_slot, successor_of(header), director.cluster.now_us)
    ballot = header_stamp(proposal.header)
    proposal.vote(ballot, granters)
    yield director.between(4_000, 10_000)
    proposal.lock(ballot, granters)
    yield director.between(4_000, 10_000)
    proposal.commit([node.index for node in holders])


@script("exact", shards=1)
def false_lock_reported(director: Director) -> Iterator[int]:
    """A liar reports a lock to a recovering node. Its quorum is the liar's own vote, repeated."""
    if not (first := (yield from write_first_entry(director))):
        return
    proposal, ballot = proposed(director, first)
    yield director.between(4_000, 10_000)
    votes = (proposal.votes[ballot][director.liars[0].index],) * director.cluster.configuration.q
    forged = director.role.lock = m.Locked(proposal.header, proposal.salted, proposal.signature, ballot, votes)
    director.set_role(director.role)
    yield from director.wipe()
    for _ in range(24):
        yield director.op_time_us // 2
        instances = director.forgetful.node.slots.instances
        if instances.get(director.exact_slot).locked == forged:
            director.cluster.fail("no forged ballots", f"node {director.forgetful.number} has recovered a forged lock")


class _Blaming(Role):
    """Refuses each vote, and shows a later ballot of the writer `blamed`."""

    def __init__(self, slot: bytes, blamed: bytes) -> None:
        super().__init__(slot)
        self._blamed = blamed

    def concerns(self, node: NodeProcess, request: m.Request) -> bool:
        if isinstance(request, m.VoteAll):
            return self.slot in map(header_slot, request.headers)
        return isinstance(request, m.Vote) and header_slot(request.header) == self.slot

    def answer(self, node: NodeProcess, source: int, request: m.Request, honest: m.Reply) -> m.Reply | None:
        if isinstance(request, m.VoteAll):
            return m.BallotsReply(request.id, honest.clock_us, bytes([m.BUSY]) * len(request.headers))
        assert isinstance(request, m.Vote)
        ballot = stamp_of(stamp_time(request.ballot) + 1, self._blamed, 0)
        return m.BallotReply(request.id, honest.clock_us, m.BUSY, ballot=ballot)


@script("exact")
def liars_blame_a_writer(director: Director) -> Iterator[int]:
    """A write fails because it misses a node, and f liars blame a writer that has never used the key."""
    yield from write_first_entry(director)
    blamed = director.attacker.key.public
    for liar in director.liars:
        liar.role = _Blaming(director.exact_slot, blamed)
    director.cut([director.forgetful], [director.writer])
    yield from director.ended(op := director.start_exact(director.writer, "set"))
    if director.is_alone and "name the writer" in op.detail:
        director.cluster.fail("no false accusation", f"only liars blame the writer that this error names: {op.detail}")
