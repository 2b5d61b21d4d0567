"""Scripts about doubtful exact slots, and about administrators who accept a loss (docs/operate/lost-memory.md)."""

from collections.abc import Iterator
from typing import Final

from quorumcache.core import messages as m
from quorumcache.core.config import amend
from quorumcache.core.node.upkeep.exact.recovery import ExactRecovery
from sim.base.record import OK
from sim.protocol.adversary.scripted_answers import Role
from sim.protocol.checkers.base import describe
from sim.protocol.scripts.catalogue import script
from sim.protocol.scripts.director import Director
from sim.protocol.scripts.exact import pass_over_key, reboot, write_first_entry
from sim.protocol.world.nodes import REPAIR_INTERVAL_US, REPAIR_PATIENCE_US

#: The time for two rounds of anti-entropy with each of three peers.
ROUNDS_US: Final = 6 * (REPAIR_INTERVAL_US + REPAIR_PATIENCE_US)


def _accept_loss(director: Director) -> Iterator[int]:
    director.order(amend.accept_loss(director.cluster.chain[-1]), director.keepers[0])
    director.tell("epoch", director.keepers[0].number, "accept a loss")
    yield director.between(200_000, 300_000)


def _recovery_us(director: Director) -> int:
    """Return a time after which a node that lost its votes has asked its group."""
    return 4 * director.op_time_us + 8 * director.skew_us


@script("exact", epochs=True, repair=False)
def loss_accepted(director: Director) -> Iterator[int]:
    """More than f nodes lose their state, which blocks an exact key. After `accept-loss`, it can be written again."""
    yield from write_first_entry(director)
    lost = [director.forgetful, *director.behind]
    director.wipe_at_once(*lost)
    yield _recovery_us(director)
    yield from _accept_loss(director)
    for _ in range(6):
        if any(node.recovers(ExactRecovery) for node in lost):
            yield director.op_time_us
    yield 2 * director.skew_us
    yield from _write_again(director)


@script("exact", epochs=True, keeps_state=True)
def split_accepted(director: Director) -> Iterator[int]:
    """Some nodes keep an entry that more than f refuse, and the liars fall silent. `accept-loss` unblocks the key."""
    cluster = director.cluster
    if "repair" not in cluster.features:
        return  # Only anti-entropy finds such entries.
    director.lie_only("votes_for_all")
    yield from director.ended(director.start_exact(director.writer, "set"))
    yield director.between(20_000, 60_000)
    director.cut([director.writer, *cluster.nodes], director.behind)
    yield from director.ended(director.start_exact(director.writer, "drop"))
    yield director.op_time_us
    pass_over_key(director)
    yield _recovery_us(director)
    director.mend()
    director.cut(director.liars, [*cluster.nodes, director.reader])
    reboot([director.forgetful, *director.keepers])
    yield ROUNDS_US
    yield from _accept_loss(director)
    yield ROUNDS_US
    yield from _write_again(director)


def _write_again(director: Director) -> Iterator[int]:
    """Write the key after an accepted loss. That has to succeed, unless other faults disturb it."""
    yield from director.ended(director.start_exact(director.reader, "read"))  # The client learns the epoch.
    write = director.start_exact(director.reader, "set")
    yield from director.ended(write)
    if director.is_alone and write.outcome != OK:
        director.cluster.fail("liveness", f"{describe(write)} failed although the loss was accepted")


@script("exact", repair=False)
def read_while_silent(director: Director) -> Iterator[int]:
    """A reader hears only liars, nodes that missed the entry, and a node that has just lost it."""
    director.cut([director.writer], director.behind)
    director.hold(m.ReadFullReply, director.cluster.nodes, director.behind)
    yield from write_first_entry(director)
    for liar in director.liars:
        liar.role = Role(director.exact_slot)
    yield from director.wipe()
    director.cut(director.keepers, [director.reader])
    yield from director.ended(director.start_exact(director.reader, "read"))


@script("exact", epochs=True, repair=False)
def deleted_then_lost(director: Director) -> Iterator[int]:
    """Some nodes miss a deletion, which the others forget. One of those loses its state, and hears of the old entry.

    Administrators have accepted a loss before all this. That must not count for the later loss.
    """
    yield from _accept_loss(director)
    yield from write_first_entry(director)
    stored = director.behind[0].node.slots.current.get(director.exact_slot)
    if stored is None or not stored.salted:
        return
    role = Role(director.exact_slot)
    role.shown = stored.entry()
    yield from director.ended(director.start_exact(director.reader, "read"))  # The client learns the epoch.
    director.cut([director.writer], director.behind)
    yield from director.ended(director.start_exact(director.writer, "drop"))
    yield _recovery_us(director)
    yield from director.wipe()
    yield _recovery_us(director)
    director.set_role(role)
    director.cut(director.keepers, [director.reader])
    yield from director.ended(director.start_exact(director.reader, "read"))
