"""Scripts in which a failed write or a revocation must not cost an acknowledged key (§5, guarantee 9)."""

from collections.abc import Iterator, Sequence

from quorumcache.core import messages as m
from quorumcache.core.config import amend
from quorumcache.core.model import Entry, slot_of, slot_parts
from sim.base.record import OK, Op
from sim.protocol.checkers.base import describe
from sim.protocol.scripts.catalogue import script
from sim.protocol.scripts.director import LANE, Director
from sim.protocol.world.clients import ClientProcess
from sim.protocol.world.nodes import NodeProcess


def _has_no_other_faults(director: Director) -> bool:
    return director.is_alone and "repair" in director.cluster.features


def _succeeds(director: Director, op: Op) -> Iterator[int]:
    yield from director.ended(op)
    if _has_no_other_faults(director) and op.outcome != OK:
        director.cluster.fail("liveness", f"{describe(op)} failed, although only f nodes were away")


def _let_no_node_lie(director: Director) -> None:
    """Keep within the fault model while f correct nodes are away."""
    director.lie_only()
    director.spare_peers()


def _name_of(director: Director, client: ClientProcess) -> str:
    return next(each.name for each in director.cluster.configuration.writers if each.key == client.key.public)


def _outlive_a_creation(director: Director, holders: Sequence[NodeProcess]) -> Iterator[int]:
    """Two creators get certificates. The later base reaches only `holders`, which are away while the key is written."""
    nodes = director.cluster.nodes
    writer = director.writer
    rival = director.reader
    others = [node for node in nodes if node not in holders]
    director.set_role(None)
    director.hold(m.Commit, (writer, rival), nodes)
    first = director.start_keyed(writer, "put 0")
    yield 3 * director.cluster.plan.grace_us + 20_000
    second = director.start_keyed(rival, "put 1")
    yield 20_000
    director.cut(holders, [writer, *others])
    director.release([rival], holders)
    director.release([writer], nodes)
    yield from director.ended(first, second)
    yield 2 * director.op_time_us
    yield from _succeeds(director, director.start_keyed(writer, "put 2"))
    director.mend()
    director.release([rival], nodes)


@script("map", keeps_state=True, shards=1, max_skew_ms=20)
def base_held_back(director: Director) -> Iterator[int]:
    """The network or the liars hold back the base of a failed creation, until its rival has acknowledged fields."""
    if _has_no_other_faults(director):
        yield from _outlive_a_creation(director, director.liars if director.cluster.seed % 3 else [])
        for what in ("read", "put 3", "read"):
            yield from _succeeds(director, director.start_keyed(director.reader, what))


@script("map", keeps_state=True, shards=1, max_skew_ms=20, weight=5)
def base_at_absent_nodes(director: Director) -> Iterator[int]:
    """Correct nodes return with the base of a failed creation. They have to take the key of their peers instead."""
    if _has_no_other_faults(director):
        _let_no_node_lie(director)
        yield from _outlive_a_creation(director, director.keepers)
        yield 16 * director.op_time_us
        director.cut(director.behind, [director.reader])
        yield from _succeeds(director, director.start_keyed(director.reader, "read"))


def _deny_the_key(director: Director, shown: Entry | None) -> None:
    """Let the liars show `shown`, or claim to have dropped the key."""
    role = director.role
    role.slot, role.shown, role.shown_floor_us = director.key[1], shown, director.cluster.now_us
    director.set_role(role)


def _read_after_reboots(director: Director) -> Iterator[int]:
    """All floors rise, and the nodes behind reboot. The key has to be there once the liars stop."""
    for _ in range(2):
        yield from director.ended(director.start(director.reader, "delete"))
        yield 6 * director.op_time_us
        for node in director.behind:
            node.crash()
            node.restart(wipe=False)
    director.set_role(None)
    yield 16 * director.op_time_us
    yield from _succeeds(director, director.start_keyed(director.reader, "read"))


@script("map", keeps_state=True, shards=1, max_skew_ms=20)
def late_base_with_liars(director: Director) -> Iterator[int]:
    """Correct nodes return with the base of a failed creation, and the liars claim to hold it too."""
    if _has_no_other_faults(director):
        _let_no_node_lie(director)
        yield from _outlive_a_creation(director, director.behind)
        stored = director.behind[0].node.slots.current.get(director.key[1])
        _deny_the_key(director, None if stored is None else stored.entry())
        yield director.op_time_us
        yield from _read_after_reboots(director)


@script("map", keeps_state=True, shards=1, max_skew_ms=20)
def base_below_a_floor(director: Director) -> Iterator[int]:
    """Some floors pass a failed creation. Then its base reaches the other nodes, and a writer uses it."""
    nodes = director.cluster.nodes
    writer = director.writer
    others = [node for node in nodes if node not in director.behind]
    if not _has_no_other_faults(director):
        return
    director.set_role(None)
    director.spare_peers()
    director.hold(m.ShardSums, others, nodes)
    director.hold(m.Commit, [writer], nodes)
    yield from director.ended(director.start_keyed(writer, "put 0"))
    director.cut(director.liars, [director.reader])  # They would reap at once.
    yield from director.ended(director.start(director.reader, "delete"))
    yield 6 * director.op_time_us
    director.mend()
    director.release([writer], nodes)
    yield 20_000
    yield from _succeeds(director, director.start_keyed(director.reader, "put 1"))
    director.hold(m.ShardSums, director.behind, nodes)
    director.release(others, nodes)
    _deny_the_key(director, None)
    yield 3 * director.op_time_us  # The holders ask before the nodes behind have seen the key.
    director.release(director.behind, nodes)
    yield from _read_after_reboots(director)


@script("map", keeps_state=True, shards=1, max_skew_ms=20)
def deletion_at_one_node(director: Director) -> Iterator[int]:
    """A deletion reaches one node, late. That node can compare with its peers, but they cannot fetch from it."""
    node = director.forgetful
    nodes = director.cluster.nodes
    writer = director.writer
    director.set_role(None)
    yield from director.ended(director.start_keyed(writer, "put 1"))
    director.hold(m.Commit, [writer], nodes)
    yield from director.ended(director.start_keyed(writer, "drop"))
    yield 4 * director.op_time_us
    director.hold(m.Outline, [peer for peer in nodes if peer is not node], [node])
    director.release([writer], [node])
    yield 6 * director.op_time_us
    director.cut(director.liars, [director.reader, *nodes])
    director.release(nodes, nodes)
    yield 4 * director.op_time_us
    yield from _succeeds(director, director.start_keyed(director.reader, "put 2"))


@script("map", epochs=True, keeps_state=True, shards=1, max_skew_ms=20)
def deletion_by_former_writer(director: Director) -> Iterator[int]:
    """A deletion reaches one node, and its writer is retired. The other nodes have to take it from that one."""
    cluster = director.cluster
    holder = director.forgetful
    writer = director.writer
    former = director.reader
    peers = [node for node in cluster.nodes if node is not holder]
    if not _has_no_other_faults(director):  # Checkers of other runs do not expect a script to retire a client.
        return
    director.set_role(None)
    yield from director.ended(director.start_keyed(writer, "put 1"))
    director.hold(m.Commit, [former], cluster.nodes)
    director.hold(m.Outline, peers, [holder], m.Report)
    yield from director.ended(director.start_keyed(former, "drop"))
    director.release([former], [holder])
    yield director.op_time_us
    director.order(amend.retire_writer(cluster.configuration, _name_of(director, former)), holder)
    yield 3 * director.op_time_us
    director.cut(director.liars, [writer, *cluster.nodes])
    director.release(peers, [holder])
    yield 8 * director.op_time_us
    yield from _succeeds(director, director.start_keyed(writer, "put 2"))


@script("map", keeps_state=True, shards=1, max_skew_ms=20, weight=3)
def deletion_at_absent_nodes(director: Director) -> Iterator[int]:
    """Correct nodes return with a failed deletion. The key was written since, so they have to take it again."""
    nodes = director.cluster.nodes
    writer = director.writer
    dying = director.reader
    holders = director.keepers
    if not _has_no_other_faults(director):
        return
    _let_no_node_lie(director)
    yield from director.ended(director.start_keyed(writer, "put 0"))
    director.hold(m.Commit, [dying], nodes)
    yield from director.ended(director.start_keyed(dying, "drop"))
    director.cut(holders, [writer, *(node for node in nodes if node not in holders)])
    director.release([dying], holders)
    yield 2 * director.op_time_us
    yield from _succeeds(director, director.start_keyed(writer, "put 1"))
    director.mend()
    director.release([dying], nodes)
    yield 16 * director.op_time_us
    director.cut(director.behind, [writer])
    yield from _succeeds(director, director.start_keyed(writer, "read"))


def _revoke_while_behind(director: Director, *, is_exact: bool) -> Iterator[int]:
    """Nodes miss a key, get a later one, and drop that with its writer. They reboot, and then the liars fall silent."""
    cluster = director.cluster
    writer = director.writer
    revoked = director.reader

    def write() -> Op:
        return director.start_exact(writer, "set") if is_exact else director.start_keyed(writer, "put 1")

    if not _has_no_other_faults(director):  # Checkers of other runs do not expect a script to revoke a client.
        return
    director.set_role(None)
    director.hold(m.ShardSums, director.behind, cluster.nodes)
    director.cut(director.behind, [writer])
    yield from director.ended(write())
    yield 3 * director.skew_us
    if is_exact:
        slot = slot_of(slot_parts(director.exact_slot)[0], b"revoked")
        yield from director.ended(revoked.start_exact("set", slot, phase="faults", lane=LANE, ttl_us=0))
    else:
        yield from director.ended(director.start(revoked, "write"))
    name = _name_of(director, revoked)
    director.order(amend.revoke_writer(cluster.configuration, name, for_old_versions=True), director.forgetful)
    yield 3 * director.op_time_us
    for node in director.behind:
        node.crash()
        node.restart(wipe=False)
    director.mend()
    director.cut(director.liars, [writer, *cluster.nodes])
    director.release(director.behind, cluster.nodes)
    yield 4 * director.op_time_us
    yield from _succeeds(director, write())


@script("map", epochs=True, keeps_state=True, shards=1, max_skew_ms=20)
def revoked_while_behind(director: Director) -> Iterator[int]:
    """A revocation must not raise a floor over a missed key with fields."""
    yield from _revoke_while_behind(director, is_exact=False)


@script("exact", epochs=True, keeps_state=True, shards=1, max_skew_ms=20)
def revoked_while_behind_exact(director: Director) -> Iterator[int]:
    """A revocation must not raise a floor over a missed exact key."""
    yield from _revoke_while_behind(director, is_exact=True)
