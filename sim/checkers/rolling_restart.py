"""Checks that a rolling restart loses no acknowledged write (protocol 7).

In such a restart, nodes lose their memory one after another, each after the previous one has recovered. The checkers
only look at runs without Byzantine nodes and without other faults that could excuse a miss.
"""

from __future__ import annotations

from itertools import pairwise

from sim.checkers.base import Checker, View, describe
from sim.world.record import MISS, OK, Op


class Lasting(Checker):
    """Checks that slots which were written are still found in the final phase."""

    name = "lasting"

    def __init__(self, view: View) -> None:
        super().__init__(view)
        self._written: dict[bytes, str] = {}

    @property
    def excuse(self) -> str:
        """See `Checker.excuse`."""
        return "" if self.view.lossless else "liars, faults or deletions"

    def ended(self, op: Op) -> None:
        """Record a write, or check that a read finds the slot."""
        if self.excuse:
            return
        if op.kind == "write" and op.outcome == OK:
            self._written.setdefault(op.slot, describe(op))
        elif op.kind == "delete":
            self._written.pop(op.slot, None)
        elif op.kind == "read" and op.outcome == MISS and op.phase == "final" and op.slot in self._written:
            revoked = self.view.revoked
            if revoked and any(each.slot == op.slot and each.writer in revoked for each in self.view.ops):
                return  # The revoked writer's entry was dropped, and the entry that it had replaced is gone too.
            self.fail(f"{describe(op)} finds nothing, though it was written: {self._written[op.slot]}")


class LastingKeys(Checker):
    """Checks that a key with fields keeps its generation, and so its acknowledged fields, until somebody ends it.

    A writer may start a new generation if a quorum does not accept its write in time. So the check is skipped if
    messages can be lost or late, or if more than f members of a group are new at once.
    """

    name = "lasting keys"
    about = "keys"

    def __init__(self, view: View) -> None:
        super().__init__(view)
        self._begun: dict[bytes, tuple[bytes, str]] = {}

    @property
    def excuse(self) -> str:
        """See `Checker.excuse`."""
        is_judged = self.view.lossless and not {"loss", "lateness"} & set(self.view.features)
        return "" if is_judged else "liars, faults or deletions"

    def ended(self, op: Op) -> None:
        """Check that the operation is in the key's first generation."""
        view = self.view
        if self.excuse or op.outcome != OK or not op.generation:
            return
        generation, first = self._begun.setdefault(op.base, (op.generation, describe(op)))
        if op.generation == generation or view.revoked or self._are_many_new(op.base):
            return
        if not any(x.base == op.base and (x.expires_at_us or (x.kind, x.slot) == ("delete", x.base)) for x in view.ops):
            self.fail(f"{describe(op)} is of another generation than {first}, although nobody ended that generation")

    def _are_many_new(self, slot: bytes) -> bool:
        groups = [{config.nodes[i].key for i in config.group_of(slot).members} for config in self.view.chain]
        return any(len(later - earlier) > self.view.configuration.f for earlier, later in pairwise(groups))
