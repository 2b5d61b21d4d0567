"""Checks that no read is stale (§5.3).

After an operation returned a stamp, later operations return the same stamp, a newer one, or a miss. Each operation
records the highest completed stamp of its slot when it starts, and is checked when it ends.
"""

from sim.base.record import OK, Op
from sim.protocol.checkers.base import Checker, View, describe


class Freshness(Checker):
    """Compares each operation's stamp with the highest one that was complete before the operation started."""

    name = "freshness"
    seen_by_clients = True

    def __init__(self, view: View) -> None:
        super().__init__(view)
        self.complete: dict[bytes, tuple[bytes, Op]] = {}

    def started(self, op: Op) -> None:
        """Record the highest completed stamp."""
        complete = self.complete.get(op.slot)
        if complete is not None:
            op.bound = complete[0]

    def ended(self, op: Op) -> None:
        """Check the operation's stamp, and record it as complete."""
        if op.outcome != OK:
            return
        stamp = op.stamp
        bound = op.bound
        if not op.overtaken and (stamp < bound or (stamp == bound and bound and op.kind != "read")):
            found = self._who(op, bound)
            kind = "returned an entry older than" if op.kind == "read" else "took a stamp no higher than"
            self.fail(f"{describe(op)} {kind} a write that was complete before it began: {found}")
        complete = self.complete.get(op.slot)
        if complete is None or stamp > complete[0]:
            self.complete[op.slot] = (stamp, op)

    def _who(self, op: Op, bound: bytes) -> str:
        for other in self.view.ops:
            if other.slot == op.slot and other.stamp == bound and other.end_us is not None:
                return describe(other)
        return f"stamp {bound[:8].hex()}"
