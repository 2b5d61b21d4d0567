"""Scripts between two epochs: some nodes have sealed while others go on, or a new member has heard too little.

Most scripts replace one node. They are written for f = 1.
"""

from collections.abc import Iterator

from quorumcache.core import messages as m
from quorumcache.core.config import amend
from sim.base.record import OK
from sim.protocol.scripts.catalogue import script
from sim.protocol.scripts.director import LANE, Director
from sim.protocol.world.nodes import NodeProcess

_STEP_US = 20_000


def replace_node(
    director: Director, leaving: NodeProcess, joining: NodeProcess, at: NodeProcess, *, revoke: bool = False
) -> None:
    """Ask the node `at` to seal for an epoch in which `joining` replaces `leaving`.

    With `revoke`, that epoch also revokes the Byzantine writer.
    """
    last = director.cluster.chain[-1]
    info = last.node_by_key(leaving.key.public)
    assert info is not None
    successor = amend.replace_node(last, info.name, joining.key.public, new_name=f"n{joining.number}")
    if revoke:
        successor = amend.successor_of(last, nodes=successor.nodes, writers=director.revocation().writers)
    director.order(successor, at)
    director.tell("epoch", at.number, f"replace node {leaving.number} with node {joining.number}")


def roles_of(director: Director) -> tuple[NodeProcess, NodeProcess, NodeProcess, NodeProcess]:
    """Return four correct nodes: the first keeper, the forgetful node, a node that leaves, and one that joins."""
    joining = next(node for node in director.cluster.nodes if node.is_waiting and not node.is_byzantine)
    return director.keepers[0], director.forgetful, director.behind[0], joining


def until_joined(director: Director, joining: NodeProcess, limit_us: int, *, recovered: bool = True) -> Iterator[int]:
    """Wait until `joining` is a member and, if `recovered`, has recovered its shards. Give up after `limit_us`."""
    end_us = director.cluster.now_us + limit_us
    while (joining.membership is None or (recovered and joining.joining)) and director.cluster.now_us < end_us:
        yield _STEP_US


@script(epochs=True, repair=False, lies=["two_epochs"])
def two_halves(director: Director) -> Iterator[int]:
    """Half of the correct nodes move to the next epoch, and the others stay. A Byzantine node answers in both."""
    here, there, leaving, joining = roles_of(director)
    yield from director.write_first_entry()
    director.cut([there, leaving], [here, joining, *director.liars, director.writer])
    director.cut([director.reader], [here, joining])
    replace_node(director, leaving, joining, here)
    yield from until_joined(director, joining, 600_000, recovered=False)
    # The new member's floor is above its clock. Wait until new stamps are above the floor.
    yield 2 * director.skew_us + director.between(0, 50_000)
    op = director.start(director.writer, "write")
    yield from director.ended(op)
    yield from director.ended(director.start(director.reader, "read"))
    director.mend()


@script(epochs=True, repair=False, lies=["two_epochs"])
def stamp_of_before(director: Director) -> Iterator[int]:
    """A certificate of the old epoch is held back. In the next epoch, another value is prepared under its stamp."""
    here, there, leaving, joining = roles_of(director)
    attacker = director.attacker
    yield from director.write_first_entry()
    now_us = director.cluster.now_us
    nonce = director.draw.getrandbits(64)
    first = attacker.propose(slot=director.slot, time_us=now_us, nonce=nonce)
    attacker.prepare(first, [here.index, leaving.index])
    yield director.between(3_000, 10_000)
    replace_node(director, leaving, joining, here)
    before = attacker.configuration
    yield from until_joined(director, joining, 300_000)
    for _ in range(10):
        if attacker.configuration is not before and there.configuration is attacker.configuration:
            break
        yield _STEP_US
    if attacker.configuration is before:
        return
    second = attacker.propose(slot=director.slot, time_us=now_us, nonce=nonce)
    attacker.prepare(second, [here.index, there.index, joining.index])
    yield director.between(3_000, 10_000)
    director.spread(first, [here])
    director.spread(second, [there, joining])
    yield director.between(5_000, 20_000)


@script(epochs=True, repair=False, lies=["two_epochs"])
def acks_of_two_epochs(director: Director) -> Iterator[int]:
    """One node confirms a write and then leaves. In the next epoch, others confirm the same write."""
    here, there, leaving, joining = roles_of(director)
    yield from director.write_first_entry()
    director.hold(m.Commit, [director.writer], [here, there, joining])
    director.cut([leaving], [joining])
    op = director.start(director.writer, "write")
    yield director.between(10_000, 20_000)
    replace_node(director, leaving, joining, here)
    yield from until_joined(director, joining, 300_000)
    other = director.writer.start("read", director.cluster.slots[0], phase="faults", lane=LANE)
    yield from director.ended(other)
    yield director.between(1_000, 5_000)
    director.release([director.writer], [here])
    yield from director.ended(op)
    if op.outcome == OK:
        yield from director.read_without_keepers()


@script(epochs=True, repair=False, lies=["two_epochs"])
def joined_on_hearsay(director: Director) -> Iterator[int]:
    """A node joins, and gets reports only from nodes that do not know the last complete write."""
    here, there, leaving, joining = roles_of(director)
    yield from director.write_first_entry()
    director.hold(m.Commit, [director.writer], [there])
    op = director.start(director.writer, "write")
    yield from director.ended(op)
    director.cut([here, leaving], [joining])
    replace_node(director, leaving, joining, here)
    yield from until_joined(director, joining, 800_000)
    yield from director.ended(director.reader.start("read", director.cluster.slots[0], phase="faults", lane=LANE))
    yield from director.read_without_keepers()


@script(epochs=True, repair=False, lies=["two_epochs"])
def answer_of_who_joined(director: Director) -> Iterator[int]:
    """A node joins, confirms a write before it has recovered, and loses its state.

    It then gets reports only from nodes that do not know this write. One of them has left the group.
    """
    here, there, leaving, joining = roles_of(director)
    yield from director.write_first_entry()
    others = [here, there, leaving, *director.liars]
    director.hold(m.ReportReply, others, [joining])
    replace_node(director, leaving, joining, here)
    yield from until_joined(director, joining, 600_000, recovered=False)
    # The new member's floor is above its clock. Wait until new stamps are above the floor.
    yield 2 * director.skew_us + director.between(0, 50_000)
    director.hold(m.Commit, [director.writer], [there])
    yield from director.ended(director.start(director.writer, "write"))
    director.cut([here], [joining])
    director.wipe_at_once(joining)
    director.release(others, [joining])
    yield director.between(100_000, 300_000)
    yield from director.read_without_keepers()


@script(epochs=True, repair=False, lies=None)
def revoked_meanwhile(director: Director) -> Iterator[int]:
    """A node joins with an epoch that revokes a writer. The node that leaves still reports this writer's entry.

    The new member must not take this entry. It must not take the slot's previous entry either, because the revoked
    writer's write was complete and has replaced that entry.
    """
    here, there, leaving, joining = roles_of(director)
    yield from director.write_first_entry()
    for liar in director.liars:
        liar.lies = ()  # The reader needs their answers in the next epoch.
    yield director.skew_us  # The attacker's stamp has to be above that of the first entry.
    yield from director.promised([here, there, leaving])
    director.spread(director.proposal, [here, leaving])
    yield director.between(2_000, 10_000)
    if len(director.proposal.grants) < director.cluster.configuration.q:
        return
    old, director.role.shown = director.role.shown, director.proposal.entry()
    director.cut([there], [director.reader])
    yield from director.ended(director.start(director.reader, "read"))
    director.mend()
    director.role.shown = old
    director.cut([here], [joining])
    replace_node(director, leaving, joining, here, revoke=True)
    yield from until_joined(director, joining, 4 * director.op_time_us)
    yield from director.read_without_keepers()


@script(epochs=True, repair=False, lies=["two_epochs"])
def restart_while_sealed(director: Director) -> Iterator[int]:
    """A node seals its epoch, and restarts before any other node has heard of that. Then a client asks it."""
    here, _, leaving, joining = roles_of(director)
    director.cut([here], director.cluster.nodes)
    replace_node(director, leaving, joining, here)
    yield director.between(10_000, 30_000)
    director.tell("crash", here.number, "at once")
    here.crash()
    here.restart(wipe=here.wiped)
    yield from director.ended(director.start(director.writer, "write"))


@script(epochs=True, repair=False, lies=None)
def revoked_write_back(director: Director) -> Iterator[int]:
    """A Byzantine node shows a revoked writer's entry. The reader writes it back to nodes that got a newer one."""
    here, there, behind, _ = roles_of(director)
    correct = [here, there, behind]
    reader = director.reader
    writer = director.writer
    for liar in director.liars:
        liar.lies = ()  # The reader needs their answers in the next epoch.
    yield from director.write_first_entry()
    yield director.skew_us  # The attacker's stamp has to be above that of the first entry.
    yield from director.promised(correct)
    if len(director.proposal.grants) < director.cluster.configuration.q:
        return
    director.order(director.revocation(), here)
    yield director.between(200_000, 300_000)
    yield from director.ended(director.start(reader, "read"), director.start(writer, "read"))  # Both learn the epoch.
    director.role.shown = director.proposal.entry()
    director.cut([here], [reader])
    director.hold(m.Commit, [reader], correct)
    op = reader.start("read", director.slot, phase="faults", lane=LANE, full=True)
    yield director.between(5_000, 10_000)
    yield from director.ended(director.start(writer, "write"))
    director.release([reader], correct)
    yield from director.ended(op)
