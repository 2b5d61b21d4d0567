"""Scripts about clocks (§7): stamps that overtake others, or are at the limit that the clocks allow."""

from collections.abc import Iterator

from quorumcache.core import messages as m
from sim.protocol.scripts.catalogue import script
from sim.protocol.scripts.director import Director


@script(repair=False, max_skew_ms=200, lies=None)
def edge_of_the_clock(director: Director) -> Iterator[int]:
    """A node with a slow clock stores entries that nodes with fast clocks promised, and then loses its state.

    Its new floor has to be 2 max_skew above its own clock, because these entries' stamps can be that far ahead of it.
    """
    half_us = director.skew_us // 2
    forgetful = director.forgetful
    yield from director.write_first_entry()
    forgetful.clock.step(-half_us)
    for node in (*director.keepers, *director.behind):
        node.clock.step(director.between(half_us * 3 // 4, half_us))
    director.tell("clock_step", forgetful.index, f"to {-half_us / 1000:+.1f} ms, and others ahead")
    # A clock that is set back stands still for a while. Wait until it runs again.
    yield 2 * director.skew_us
    now_us = director.cluster.now_us
    others = [*director.keepers, *director.behind]
    ahead_us = director.between(director.skew_us * 3 // 5, director.skew_us * 7 // 5)
    yield from director.promised(others, now_us + ahead_us)
    older = director.proposal
    yield from director.promised(others, now_us + ahead_us + director.between(1, director.skew_us // 4))
    newer = director.proposal
    if min(len(older.grants), len(newer.grants)) < director.cluster.configuration.q:
        return
    director.spread(older, director.behind)
    director.spread(newer, [forgetful, *director.keepers])
    director.role.shown = newer.entry()
    yield director.between(2_000, 4_000)
    op = director.start(director.reader, "read")
    yield from director.ended(op)
    director.role.shown = director.role.reported = older.entry()
    yield from director.wipe()
    director.spread(older, [forgetful])
    yield director.between(1_000, 5_000)
    yield from director.read_without_keepers()


@script(repair=False)
def overtaken_twice(director: Director) -> Iterator[int]:
    """Each attempt of a write meets a later stamp, in an entry that only f correct nodes have.

    The writer has to bring that entry to q nodes before it reports success. Otherwise a later read could still return
    the value that this write replaced.
    """
    writer = director.writer
    keepers = director.keepers
    others = [director.forgetful, *director.behind]
    yield from director.write_first_entry()
    director.cut(director.liars, [writer])
    director.cut(keepers, [*others, *director.liars])
    op = director.start(writer, "write")
    for _ in range(2):
        director.hold(m.Prepare, [writer], keepers)
        yield director.cluster.configuration.grace_us + director.skew_us
        yield from director.promised([*keepers, *others])
        director.spread(director.proposal, keepers)
        yield director.between(2_000, 4_000)
        director.release([writer], keepers)
    yield from director.ended(op)
    yield from director.read_without_keepers()
