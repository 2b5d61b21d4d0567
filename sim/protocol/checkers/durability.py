"""Checks that enough correct nodes preserve every completed write (§5, "Why 3 holds").

At least f+1 correct nodes answered for a completed stamp. Each of them must *stand for* that stamp from then on. Reads
are fresh only because of this. A node stands for a stamp in one of two ways:

- It holds the stamp or a newer one.
- It rules out older entries: the slot is absent, the floor is at or above the stamp's time, and no promise up to the
  stamp is open.
"""

from quorumcache.core.model import stamp_time
from sim.base.record import OK, Op
from sim.protocol.checkers.base import Checker, View, describe
from sim.protocol.world.nodes import NodeProcess


def stands_for(process: NodeProcess, slot: bytes, stamp: bytes) -> bool:
    """Return whether the node holds `stamp` or newer in the slot, or rules out older entries."""
    if process.down and process.wiped:
        return True
    if not process.serves(slot):
        return True  # If the node joins the slot's group later, it raises its floor first.
    slots = process.node.slots
    stored = slots.current.get(slot)
    if stored is not None:
        return stored.stamp >= stamp
    if slots.floor_of(slot) < stamp_time(stamp):
        return False
    return all(promise.header.stamp > stamp for promise in slots.open.get(slot, ()))


class Durability(Checker):
    """Counts the correct nodes that stand for the highest completed stamp of each slot."""

    name = "durability"

    def __init__(self, view: View) -> None:
        super().__init__(view)
        self.complete: dict[bytes, Op] = {}

    def ended(self, op: Op) -> None:
        """Record what the operation completed, and check its slot."""
        if op.outcome != OK or op.overtaken:
            return
        before = self.complete.get(op.slot)
        if before is None or op.stamp > before.stamp:
            self.complete[op.slot] = before = op
        self._check(before)

    def finished(self) -> None:
        """Check all slots again."""
        for op in self.complete.values():
            self._check(op)

    def _check(self, op: Op) -> None:
        configuration = self.view.configuration
        members = configuration.group_of(op.slot).members
        nodes = [node for node in map(self.view.node_at, members) if not node.is_byzantine]
        standing = [node.number for node in nodes if stands_for(node, op.slot, op.stamp)]
        if len(standing) <= configuration.n - configuration.q:
            self.fail(f"only nodes {standing} still vouch for the entry that {describe(op)} completed")
