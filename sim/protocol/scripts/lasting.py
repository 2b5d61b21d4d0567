"""Scripts in which an acknowledged key with fields has to last (§5, guarantee 9)."""

from collections.abc import Iterator

from quorumcache.core import messages as m
from sim.protocol.scripts.catalogue import script
from sim.protocol.scripts.director import Director


def _create_without_those_behind(director: Director) -> Iterator[int]:
    """Create the key while some nodes are cut off. Afterwards, the liars claim that they have dropped it."""
    director.cut(director.behind, [director.writer, *director.keepers, director.forgetful])
    director.hold(m.OutlineReply, director.liars, director.behind)
    yield from director.ended(director.start_keyed(director.writer, "put 1"))
    yield director.op_time_us
    role = director.role
    role.slot, role.shown_floor_us = director.key[1], director.cluster.now_us - director.op_time_us // 2


def _write_and_read(director: Director) -> Iterator[int]:
    for what in ("get 1", "put 2", "read"):
        yield from director.ended(director.start_keyed(director.reader, what))


@script("map", keeps_state=True, shards=1, max_skew_ms=20)
def reaped_while_behind(director: Director) -> Iterator[int]:
    """Nodes miss a key, and get another key's tombstone and promise. They can compare only with liars."""
    yield from _create_without_those_behind(director)
    yield from director.ended(director.start(director.reader, "delete"))
    yield from director.promised(director.behind)
    yield 8 * director.op_time_us
    director.mend()
    director.hold(m.OutlineReply, director.cluster.nodes, director.behind)
    yield from _write_and_read(director)


@script("map", keeps_state=True, quota_bytes=1 << 24, shards=1, max_skew_ms=20)
def quota_while_behind(director: Director) -> Iterator[int]:
    """Nodes miss a key. Before they catch up, a quota makes them drop a tombstone of another namespace."""
    yield from _create_without_those_behind(director)
    yield from director.ended(director.start(director.reader, "delete"))
    yield 4 * director.op_time_us
    for node in director.behind:
        slots = node.node.slots
        is_due = director.slot in slots.current and director.slot in slots.memory.pool_of(director.slot).overdue
        if is_due and not (node.down or slots.frozen):
            slots.drop(director.slot)
    yield 4 * director.op_time_us
    director.mend()
    director.hold(m.OutlineReply, director.cluster.nodes, director.behind)
    yield from _write_and_read(director)


@script("map", keeps_state=True, shards=1, max_skew_ms=20)
def lacked_and_denied(director: Director) -> Iterator[int]:
    """A writer hears from liars, from nodes that missed the key, and from only one holder. It runs out of patience."""
    yield from _create_without_those_behind(director)
    director.mend()
    director.hold(m.OutlineReply, director.cluster.nodes, director.behind)
    director.cut(director.keepers, [director.reader])
    yield from _write_and_read(director)


@script("map", keeps_state=True, repair=False, shards=1, max_skew_ms=20)
def created_twice(director: Director) -> Iterator[int]:
    """Two slow writers each get a certificate for a new generation. The earlier generation arrives first.

    In most seeds, the correct nodes reboot in between.
    """
    nodes = director.cluster.nodes
    clients = (director.writer, director.reader)
    ops = []
    director.hold(m.Commit, clients, nodes)
    for number, client in enumerate(clients):
        ops.append(director.start_keyed(client, f"put {number}"))
        yield 20_000 if number else 3 * director.cluster.plan.grace_us + 20_000
    for node in (director.forgetful, *director.keepers, *director.behind) if director.cluster.seed % 5 else ():
        node.crash()
        node.restart(wipe=False)
    for client in clients:
        director.release([client], nodes)
        yield director.between(10_000, 30_000)
    yield from director.ended(*ops)


@script("map", keeps_state=True, repair=False, shards=1, max_skew_ms=20)
def created_and_timed_out(director: Director) -> Iterator[int]:
    """The later of two creators runs out of time, and writes under the earlier generation. Then its base arrives."""
    nodes = director.cluster.nodes
    writer = director.writer
    rival = director.reader
    director.hold(m.Commit, (writer, rival), nodes)
    director.hold(m.Reply, nodes, [rival])
    failing = director.start_keyed(rival, "put 1")
    yield director.op_time_us // 2
    waiting = director.start_keyed(writer, "put 0")
    yield 3 * director.cluster.plan.grace_us + 20_000
    director.release(nodes, [rival])
    yield 20_000
    director.release([writer], nodes)
    yield from director.ended(failing)
    again = director.start_keyed(rival, "put 2")
    yield from director.ended(waiting)
    director.release([rival], nodes)
    yield from director.ended(again)


@script("map", keeps_state=True, repair=False, shards=1, max_skew_ms=20)
def rival_died(director: Director) -> Iterator[int]:
    """The later of two creators reaches some nodes first, and is not heard of again. The liars are honest here."""
    director.set_role(None)
    nodes = director.cluster.nodes
    writer = director.writer
    rival = director.reader
    director.hold(m.Prepare, (writer, rival), nodes)
    surviving = director.start_keyed(writer, "put 0")
    yield 2 * director.skew_us + 20_000
    director.start_keyed(rival, "put 1")
    yield 20_000
    director.hold(m.Reply, nodes, [rival])
    director.release([rival], [director.forgetful, *director.keepers])
    yield 10_000
    director.release([writer], nodes)
    yield from director.found(surviving)


@script("siblings", repair=False, shards=1, max_skew_ms=20)
def many_siblings(director: Director) -> Iterator[int]:
    """A node loses a key whose siblings do not fit on one page of a report. The liars are honest here."""
    director.set_role(None)
    for _ in range(m.REPORT_ENTRIES_MAX):
        yield from director.ended(director.start_keyed(director.writer, "blind"))
    yield from director.wipe()
    yield 4 * director.op_time_us
    director.cut(director.behind, [director.reader])
    yield from director.found(director.start_keyed(director.reader, "read"))


@script("map", keeps_state=True, repair=False, shards=1, max_skew_ms=20)
def deleted_while_away(director: Director) -> Iterator[int]:
    """Nodes miss the deletion of a key, and the others reap it. A writer needs these nodes to create the key again."""
    director.set_role(None)
    yield from director.ended(director.start_keyed(director.writer, "put 1"))
    yield director.between(5_000, 20_000)
    director.cut(director.behind, [director.writer, *director.keepers, director.forgetful, *director.liars])
    yield from director.ended(director.start_keyed(director.writer, "drop"))
    yield 8 * director.op_time_us
    director.mend()
    director.cut(director.liars, [director.reader, *director.behind])
    yield from director.ended(director.start_keyed(director.reader, "put 2"))
    yield from director.found(director.start_keyed(director.reader, "read"))


@script("map", repair=False, shards=1, max_skew_ms=20)
def recovered_late(director: Director) -> Iterator[int]:
    """A node loses its state, and some peers are away for long. The liars are honest here."""
    director.set_role(None)
    yield from director.ended(director.start_keyed(director.writer, "put 1"))
    director.cut([director.forgetful], director.keepers)
    yield from director.wipe()
    yield 7 * director.op_time_us
    director.mend()
    yield 4 * director.op_time_us
    director.cut(director.behind, [director.reader])
    yield from director.found(director.start_keyed(director.reader, "read"))


@script("map", keeps_state=True, shards=1, max_skew_ms=20, weight=5)
def missed_below_the_floor(director: Director) -> Iterator[int]:
    """A node misses a key, and reaps another one early. It has to take the key from its peers, which all show it."""
    node = director.forgetful
    node.reap_early()
    director.cut([node], [director.writer, *director.keepers, *director.behind, *director.liars])
    yield from director.ended(director.start_keyed(director.writer, "put 1"))
    yield 3 * director.skew_us
    yield from director.ended(director.start(director.reader, "delete"))
    yield director.op_time_us
    director.mend()
    yield 10 * director.op_time_us
    director.cut(director.keepers, [director.reader])
    yield from director.found(director.start_keyed(director.reader, "read"))
