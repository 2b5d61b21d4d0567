"""Scripts about recovery (§7): what a node that lost its state takes back, from whom and when.

In each script, a value is overwritten and a node crashes. If a rule were missing, the old value could come back.
"""

from collections.abc import Iterator

from quorumcache.core import messages as m
from sim.protocol.scripts.catalogue import script
from sim.protocol.scripts.director import Director


@script(repair=False, lies=None)
def late_for_recovery(director: Director) -> Iterator[int]:
    """A commit reaches a recovering node that already has some reports, all older than this commit.

    The node must not confirm the write until the shard is active, because the missing reports may still bring back an
    older entry.
    """
    liars = director.liars
    behind = director.behind
    forgetful = director.forgetful
    yield from director.write_first_entry()
    # Use a Byzantine writer, because it can collect grants before the crash and commit much later. A correct client
    # cannot do that: when the node asks for reports, the client's write has ended, or its stamp is below the floor.
    yield from director.promised([forgetful, *director.keepers, *behind])
    director.hold(m.ReportReply, [*liars, *behind], [forgetful])
    yield from director.wipe()
    yield from director.until_recovery_asks()
    director.hold(m.Commit, [director.reader], behind)
    director.spread(director.proposal, director.keepers)
    yield director.between(2_000, 10_000)
    if len(director.proposal.grants) >= director.cluster.configuration.q:
        director.role.shown = director.proposal.entry()
    op = director.start(director.reader, "read")
    yield director.between(5_000, director.op_time_us // 4)
    director.role.shown = director.role.reported
    director.release([*liars, *behind], [forgetful])
    yield from director.ended(op)
    yield from director.read_without_keepers()


@script(repair=False, lies=None)
def answered_then_forgot(director: Director) -> Iterator[int]:
    """A node answers a commit, loses its state, and restarts while the write still counts this answer.

    If the node recovered at once, it would copy an older entry from peers that the commit has not reached yet. The
    write would still complete, although fewer than q nodes have its entry.
    """
    yield from director.write_first_entry()
    director.hold(m.Commit, [director.writer], [*director.keepers, *director.behind])
    op = director.start(director.writer, "write")
    yield director.between(5_000, 20_000)
    yield from director.wipe()
    yield director.between(director.op_time_us // 8, director.op_time_us * 3 // 4)
    director.release([director.writer], director.keepers)
    yield from director.ended(op)
    yield from director.read_without_keepers()
    if director.chance(0.5):
        yield 4 * director.op_time_us
        yield from director.read_without_keepers()


@script(op_time_ms=3000, lies=None)
def taken_and_lost(director: Director) -> Iterator[int]:
    """A node copies an entry from a peer, confirms it to a reader, and crashes.

    It restarts with its stored data. If the entry is not there, the next reader gets an older one.
    """
    slot = director.slot
    node = director.forgetful
    yield from director.write_first_entry()
    before = node.node.slots.current.get(slot)
    older = director.role.shown
    director.cut(director.behind, [*director.keepers, node])
    director.hold(m.Commit, [director.writer], [node, *director.behind])
    # Nodes copy an entry only when its write is over.
    yield from director.ended(director.start(director.writer, "write"))
    while (stored := node.node.slots.current.get(slot)) is before or stored is None:
        yield director.between(1_000, 3_000)
    director.role.shown = director.entry(stored.stamp)
    director.hold(m.Commit, [director.reader], director.behind)
    director.cut(director.behind, director.liars)
    yield from director.ended(director.start(director.reader, "read"))
    director.role.shown = older
    director.cut([node], director.keepers)
    node.crash()
    node.restart(wipe=False)
    yield from director.read_without_keepers()


@script(op_time_ms=3000, lies=None)
def promise_lost(director: Director) -> Iterator[int]:
    """A node grants a header and loses power. The writer then asks it for another header with the same stamp.

    The promise was not stored. Without the horizon, both headers would get a certificate.
    """
    attacker = director.attacker
    node = director.forgetful
    yield from director.write_first_entry()
    time_us = director.cluster.now_us
    for others in (director.keepers, director.behind):
        proposal = attacker.propose(slot=director.slot, time_us=time_us, nonce=0)
        attacker.prepare(proposal, [each.index for each in (node, *others)])
        yield director.between(4_000, 10_000)
        director.spread(proposal, others)
        node.crash()
        node.restart(wipe=False)
        yield director.between(200, 2_000)


@script(repair=False, lies=None)
def two_reports(director: Director) -> Iterator[int]:
    """A node recovers while the nodes with the newest entry are unreachable. The reports of the others are too few."""
    yield from _write_without_nodes_behind(director)
    director.cut(director.keepers, [director.forgetful])
    yield from director.wipe()
    yield 4 * director.op_time_us + director.between(100_000, 300_000)
    director.mend()
    yield from director.read_without_keepers()


@script(repair=False, lies=None)
def stale_first_report(director: Director) -> Iterator[int]:
    """A node recovers. The first reports that it gets have an old entry. Only later reports have the newest."""
    peers = sorted([*director.behind, *director.keepers], key=lambda node: node.index)
    director.behind, director.keepers = peers[: len(director.behind)], peers[len(director.behind) :]
    yield from _write_without_nodes_behind(director)
    yield from _recover_and_read(director)


@script(repair=False, lies=None)
def only_floors_remain(director: Director) -> Iterator[int]:
    """All correct nodes that have the newest entry lose their state. Only their floors rule out an older entry."""
    yield from _write_without_nodes_behind(director)
    for node in director.keepers:
        director.tell("wipe", node.number, "at once")
        node.forget()
        node.restart(wipe=True)
    yield from _recover_and_read(director)


def _write_without_nodes_behind(director: Director) -> Iterator[int]:
    """Write two entries. The nodes in `behind` get only the first."""
    yield from director.write_first_entry()
    director.hold(m.Commit, [director.writer], director.behind)
    yield from director.ended(director.start(director.writer, "write"))


def _recover_and_read(director: Director) -> Iterator[int]:
    yield from director.wipe()
    yield from director.until_recovery_asks()
    yield from director.read_without_keepers()


@script(keeps_state=True, max_skew_ms=20)
def deleted_register(director: Director) -> Iterator[int]:
    """Nodes reap a deletion. Liars and nodes that are behind still show the entry, which nobody may take (§8)."""
    for node in (director.forgetful, *director.keepers):
        node.reap_early()
    yield from director.write_first_entry()
    director.cut([director.writer], director.behind)
    director.hold(m.ReadFullReply, director.cluster.nodes, director.behind)
    yield from director.ended(director.start(director.writer, "delete"))
    yield 12 * director.op_time_us
    yield from director.read_without_keepers()


@script(keeps_state=True, max_skew_ms=20, op_time_ms=3000)
def reaped_too_soon(director: Director) -> Iterator[int]:
    """A node confirms a deletion, and reaps it while it is on its way to the others. All peers show the entry (§8)."""
    director.forgetful.reap_early()
    yield from director.write_first_entry()
    yield director.op_time_us
    director.cut([director.writer], director.behind)
    director.hold(m.Commit, [director.writer], director.keepers)
    op = director.start(director.writer, "delete")
    yield director.op_time_us * 7 // 8
    director.release([director.writer], director.keepers)
    yield from director.ended(op)
    yield from director.read_without_keepers()


@script(keeps_state=True, max_skew_ms=20)
def deleted_at_one_node(director: Director) -> Iterator[int]:
    """Only one node gets a deletion, and reaps it. It then takes the older entry that all its peers show (§16)."""
    director.forgetful.reap_early()
    director.set_role(None)
    director.spare_peers()
    yield from director.write_first_entry()
    others = [node for node in director.cluster.nodes if node is not director.forgetful]
    director.cut([director.forgetful], others)
    director.hold(m.Commit, [director.writer], others)
    yield from director.ended(director.start(director.writer, "delete"))
    yield 4 * director.op_time_us
    director.mend()
    yield 16 * director.op_time_us
    yield from director.ended(director.start(director.reader, "write"))


@script(keeps_state=True, repair=False)
def hidden_by_half(director: Director) -> Iterator[int]:
    """Liars and nodes that missed a write tell a reader that the key is absent. The keepers answer later."""
    director.cut([director.writer], director.behind)
    yield from director.ended(director.start(director.writer, "write"))
    director.hold(m.ReadFull, [director.reader], director.keepers)
    read = director.start(director.reader, "read")
    yield director.between(4_000, 10_000)
    director.release([director.reader], director.keepers)
    yield from director.found(read)


@script(keeps_state=True, max_skew_ms=20)
def late_for_a_reaped_key(director: Director) -> Iterator[int]:
    """A commit arrives after nodes have reaped a later deletion. Their floors have to confirm the write."""
    nodes = director.cluster.nodes
    for node in nodes:
        node.reap_early()
    director.hold(m.Commit, [director.writer], nodes)
    write = director.start(director.writer, "write")
    yield 3 * director.skew_us
    yield from director.ended(director.start(director.reader, "delete"))
    yield director.op_time_us // 2
    director.release([director.writer], nodes)
    yield from director.found(write)
