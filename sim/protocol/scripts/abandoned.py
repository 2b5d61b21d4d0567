"""Scripts in which a write of an exact key reaches only some nodes. The key must not stay blocked (§17)."""

from collections.abc import Iterator

from quorumcache.core import messages as m
from quorumcache.core.model import slot_of, slot_parts
from quorumcache.core.node.upkeep.exact.recovery import ExactRecovery
from sim.base.record import OK
from sim.protocol.checkers.base import describe
from sim.protocol.scripts.catalogue import Script, script
from sim.protocol.scripts.director import LANE, Director
from sim.protocol.scripts.exact import decide, pass_over_key, proposed, reboot
from sim.protocol.scripts.losses import ROUNDS_US


@script("exact", is_half_full=True, shards=1, op_time_ms=1000)
def half_written(director: Director) -> Iterator[int]:
    """A write of an exact key reaches only some nodes. Then the liars fall silent, and the key has to be writable."""
    cluster = director.cluster
    if "repair" not in cluster.features:
        return
    director.lie_only()
    cases: tuple[Script, ...] = (
        _stored_by_absent_nodes,
        _missed_by_busy_nodes,
        _half_deleted,
        _missed_beside_lock,
        _deleted_and_lost,
        _deleted_while_away,
        _forgotten_late,
    )
    yield from cases[cluster.seed % len(cases)](director)
    yield from _write_without_liars(director)


@script("exact", keeps_state=True, shards=1, op_time_ms=1000)
def ended_before_power_cut(director: Director) -> Iterator[int]:
    """Some nodes miss the end of an exact key. Long afterwards all nodes reboot, and the liars do not come back."""
    if "repair" not in director.cluster.features:
        return
    director.lie_only()
    director.spare_peers()
    yield from _set_and_cut_off(director)
    word, ttl_us = director.draw.choice((("drop", 0), ("set", director.op_time_us)))
    yield from director.ended(director.start_exact(director.writer, word, ttl_us=ttl_us))
    yield _kept_us(director) + ROUNDS_US
    reboot([director.forgetful, *director.keepers, *director.behind])
    yield from _write_without_liars(director)


@script("exact", keeps_state=True, shards=1, op_time_ms=1000)
def ended_in_full_caches(director: Director) -> Iterator[int]:
    """Some nodes miss the end of an exact key, while a plain value fills most of the memory. Then all nodes reboot."""
    if not director.is_alone:  # Checkers of other runs do not expect smaller nodes.
        return
    for node in director.cluster.nodes:
        node.node.slots.memory.bytes_max = 1 << 18  # Until it reboots.
    yield from director.ended(director.writer.start("write", director.slot, phase="faults", lane=LANE, size=140_000))
    yield from ended_before_power_cut(director)


def _write_without_liars(director: Director) -> Iterator[int]:
    cluster = director.cluster
    director.mend()
    director.cut(director.liars, [*cluster.nodes, director.reader])
    yield director.op_time_us  # Nobody waits for the liars, or for the oldest held answers, any longer.
    director.release(cluster.nodes, cluster.nodes)
    yield ROUNDS_US // 2
    yield from _must_write(director)


@script("exact", keeps_state=True, weight=5, shards=1)
def missed_beside_lock(director: Director) -> Iterator[int]:
    """Some nodes miss an exact entry, and their floors pass it. Their peers have locked a successor."""
    director.lie_only()
    yield from _missed_beside_lock(director, always_locks=True)


@script("exact", keeps_state=True, shards=1, op_time_ms=1000)
def retried_beside_lock(director: Director) -> Iterator[int]:
    """Some nodes lock a creation that nobody can finish. The liars fall silent, and clients retry without a pause."""
    cluster = director.cluster
    director.lie_only()
    proposal, ballot = proposed(director, b"")
    yield director.between(4_000, 10_000)
    proposal.lock(ballot, [node.index for node in director.keepers])
    yield director.op_time_us + 5 * director.skew_us
    yield from director.promised([director.forgetful, *director.behind])  # Its end raises their floors.
    yield 2 * director.op_time_us - 3 * director.skew_us
    director.cut(director.liars, [*cluster.nodes, director.writer, director.reader])
    tries = []
    for client in (director.writer, director.reader) * 4:
        tries.append(director.start_exact(client, "set"))
        yield director.op_time_us // 2
    if director.is_alone and all(each.outcome != OK for each in tries):
        cluster.fail("liveness", f"{describe(tries[-2])} and the tries before it found an overdue lock in their way")


def _must_write(director: Director) -> Iterator[int]:
    cluster = director.cluster
    write = director.start_exact(director.reader, "set")
    yield from director.ended(write)
    if director.is_alone and write.outcome != OK:
        cluster.fail("liveness", f"{describe(write)} failed because an earlier write has blocked the key")


def _kept_us(director: Director) -> int:
    return 3 * director.op_time_us + 4 * director.skew_us


def _stored_by_absent_nodes(director: Director) -> Iterator[int]:
    """Only the keepers get the commit, and they are away for long."""
    director.cut(director.keepers, director.cluster.nodes)
    yield from decide(director, b"", [node.index for node in (director.forgetful, *director.keepers)], director.keepers)
    yield 3 * _kept_us(director)


def _missed_by_busy_nodes(director: Director) -> Iterator[int]:
    """Some nodes miss the write, and cannot fetch it. A later key expires, and a later promise is never kept."""
    yield from _miss_write(director)
    other = slot_of(slot_parts(director.exact_slot)[0], b"brief")
    director.reader.start_exact("set", other, phase="faults", lane=LANE, ttl_us=director.op_time_us)
    yield from director.promised(director.behind)
    yield 2 * _kept_us(director)


def _half_deleted(director: Director) -> Iterator[int]:
    """Only f+1 nodes get a tombstone, and the others cannot fetch it for long."""
    yield from director.ended(director.start_exact(director.writer, "set"))
    yield director.op_time_us
    others = [*director.behind, *director.liars]
    director.hold(m.Commit, [director.writer], others, m.CommitAll)
    director.hold(m.ReadFullReply, director.cluster.nodes, others, m.FencesReply)
    director.cut(director.liars, director.cluster.nodes)  # They could claim to have the tombstone.
    director.start_exact(director.writer, "drop")
    yield 2 * _kept_us(director)
    reboot(director.keepers)


def _missed_beside_lock(director: Director, *, always_locks: bool = False) -> Iterator[int]:
    """Some nodes miss the write, and their floors pass it. The keepers may lock a successor, which nobody finishes."""
    yield from _miss_write(director)
    if (stored := director.keepers[0].node.slots.current.get(director.exact_slot)) is None:
        return
    pass_over_key(director)
    director.spare_peers()  # The repair needs q peers.
    if always_locks or director.cluster.seed % 4 > 1:
        proposal, ballot = proposed(director, stored.header)
        yield director.between(4_000, 10_000)
        proposal.lock(ballot, [node.index for node in director.keepers])
    else:
        director.release(director.cluster.nodes, director.behind)
    yield ROUNDS_US


def _set_and_cut_off(director: Director) -> Iterator[int]:
    """All nodes get an exact key. Then some of them are cut off."""
    yield from director.ended(director.start_exact(director.writer, "set"))
    yield director.op_time_us
    director.cut(director.behind, [*director.cluster.nodes, director.writer])


def _deleted_and_lost(director: Director) -> Iterator[int]:
    """Some nodes miss a deletion. Before they return, another node loses its state, and the rest reboot."""
    director.spare_peers()  # The node without its state is the faulty one.
    yield from _set_and_cut_off(director)
    director.start_exact(director.writer, "drop")
    yield _kept_us(director) + 2 * director.op_time_us
    yield from director.wipe()
    reboot(director.keepers)
    director.mend()
    for _ in range(8):
        yield director.op_time_us
        if not director.forgetful.recovers(ExactRecovery):
            break
    yield ROUNDS_US // 2


def _deleted_while_away(director: Director) -> Iterator[int]:
    """Some nodes miss a deletion. The liars fall silent just before the others forget it."""
    director.spare_peers()
    yield from _set_and_cut_off(director)
    director.start_exact(director.writer, "drop")
    yield _kept_us(director) - director.skew_us
    director.cut(director.liars, director.cluster.nodes)
    yield director.op_time_us


def _forgotten_late(director: Director) -> Iterator[int]:
    """All nodes get a tombstone. Some cannot compare their shards, so they still keep it when a client writes."""
    director.hold(m.ShardSumsReply, director.cluster.nodes, director.behind)
    for word in ("set", "drop"):
        yield from director.ended(director.start_exact(director.writer, word))
    yield 2 * _kept_us(director)
    director.cut(director.liars, [director.reader])
    yield from _must_write(director)


def _miss_write(director: Director) -> Iterator[int]:
    director.cut([director.writer], director.behind)
    director.hold(m.ReadFullReply, director.cluster.nodes, director.behind)
    yield from director.ended(director.start_exact(director.writer, "set"))
    yield 5 * director.skew_us
