"""Scripts about the reports that a joining node takes (§7, joining a group). They are written for f = 1."""

from collections.abc import Iterator
from dataclasses import replace

from quorumcache.core import messages as m
from quorumcache.core.config import amend
from sim.protocol.scripts.catalogue import script
from sim.protocol.scripts.director import LANE, Director
from sim.protocol.scripts.epochs import replace_node, roles_of, until_joined
from sim.protocol.world.nodes import NodeProcess

_HEAVY = 100


def _write_past(director: Director, behind: NodeProcess) -> Iterator[int]:
    """Write one entry to all nodes, and a second one to all except `behind`. The liars go on showing the first."""
    yield from director.write_first_entry()
    director.hold(m.Commit, [director.writer], [behind])
    yield from director.ended(director.start(director.writer, "write"))


def _read_in_new_epoch(director: Director) -> Iterator[int]:
    yield from director.ended(director.reader.start("read", director.cluster.slots[0], phase="faults", lane=LANE))
    yield from director.read_without_keepers()


def _until_attacker_has_moved(director: Director) -> Iterator[int]:
    for _ in range(20):
        if director.attacker.configuration is not director.cluster.chain[0]:
            return
        yield 10_000


@script(epochs=True, repair=False)
def written_while_joining(director: Director) -> Iterator[int]:
    """A node joins and gets its first reports. Then it refuses a write below its floor, which the others store."""
    here, there, leaving, joining = roles_of(director)
    cluster = director.cluster
    replace_node(director, leaving, joining, here)
    yield from until_joined(director, joining, 600_000, recovered=False)
    joined_us = cluster.now_us
    yield 30_000
    yield from _until_attacker_has_moved(director)
    yield from director.promised([here, there], joined_us)
    director.spread(director.proposal, [here, there, joining])
    yield 10_000
    is_stored = all(director.slot in node.node.slots.current for node in (here, there))
    yield from until_joined(director, joining, 4 * director.op_time_us)
    is_undisturbed = set(cluster.features) <= {"epochs"}
    if is_undisturbed and is_stored and director.slot not in joining.node.slots.current:
        cluster.fail("lasting", f"node {joining.number} has joined without an entry that was written meanwhile")


@script(epochs=True, repair=False)
def old_the_second_time(director: Director) -> Iterator[int]:
    """A liar's floor keeps a joining node from taking an entry. Asked for recent entries, it shows an older one."""
    here, there, leaving, joining = roles_of(director)
    yield from _write_past(director, there)
    yield 2 * director.op_time_us + 5 * director.skew_us
    old, director.role.reported, director.role.floor_us = director.role.reported, None, director.cluster.now_us
    director.cut([there], [joining])
    replace_node(director, leaving, joining, here)
    yield from until_joined(director, joining, 600_000, recovered=False)
    yield director.op_time_us
    director.role.reported, director.role.floor_us = old, 0
    yield from until_joined(director, joining, 4 * director.op_time_us)
    yield from _read_in_new_epoch(director)


@script(epochs=True, repair=False)
def gone_with_its_writer(director: Director) -> Iterator[int]:
    """A node confirms a write while it joins, and drops it because the writer is revoked. Reports show an older one."""
    here, there, leaving, joining = roles_of(director)
    yield from director.write_first_entry()
    others = [here, there, leaving, *director.liars]
    director.hold(m.ReportReply, others, [joining])
    replace_node(director, leaving, joining, here)
    yield from until_joined(director, joining, 600_000, recovered=False)
    yield 3 * director.skew_us  # The new member's floor is above its clock.
    if director.cluster.epochs is None or director.cluster.epochs.ordered is not None or not joining.joining:
        return
    yield from director.promised([here, joining])
    if len(director.proposal.grants) < director.cluster.configuration.q:
        return
    director.spread(director.proposal, [here, joining])
    yield director.between(2_000, 10_000)
    old, director.role.shown = director.role.shown, director.proposal.entry()
    director.cut([there], [director.reader])
    yield from director.ended(director.start(director.reader, "read"))
    director.mend()
    director.role.shown = old
    director.order(director.revocation(), here)
    yield director.between(150_000, 250_000)
    director.cut([here], [joining])
    director.release([there, leaving, *director.liars], [joining])
    yield from until_joined(director, joining, 6 * director.op_time_us)
    yield from _read_in_new_epoch(director)


@script(epochs=True, repair=False)
def handed_over(director: Director) -> Iterator[int]:
    """A node stays in the cluster, but leaves a shard. Only its report tells the joining node of the last write."""
    here, there, leaving, joining = roles_of(director)
    yield from _write_past(director, there)
    last = director.cluster.chain[-1]
    grown = amend.add_node(last, f"n{joining.number}", joining.key.public)
    nodes = tuple(info if info.key == leaving.key.public else replace(info, weight=_HEAVY) for info in grown.nodes)
    director.cut([here], [joining])
    director.order(amend.successor_of(last, nodes=nodes), here)
    director.tell("epoch", here.number, f"add node {joining.number}, which takes the shards of node {leaving.number}")
    yield from until_joined(director, joining, 4 * director.op_time_us)
    yield from _read_in_new_epoch(director)
