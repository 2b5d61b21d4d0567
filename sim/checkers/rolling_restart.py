"""Checks that an acknowledged write lasts, unless something has happened to its key that excuses the loss (§7).

sim/engine/losses.py has these excuses. Reboots, slow nodes, liars and a rolling restart are none.
"""

from __future__ import annotations

from quorumcache.core.model import DELETE, KIND_AT, header_expires_at, header_slot, stamp_time
from sim.checkers.base import Checker, View, describe
from sim.world.record import MISS, OK, Op


def _may_end(op: Op) -> bool:
    """Return whether `op` deletes a whole key, or gives it a time to live."""
    return bool(op.expires_at_us) or (op.kind == "delete" and op.slot == (op.base or op.slot))


def _denies(view: View, op: Op, write: Op) -> bool:
    """Return whether `op` is a miss after `write` that would pass a strict read, or that comes after the faults."""
    is_certain = op.phase == "final" or op.vouchers > view.configuration.f
    return op.outcome == MISS and is_certain and op.start_us > (write.end_us or 0)


class Lasting(Checker):
    """Checks that slots which were written are still found in the final phase."""

    name = "lasting"

    def __init__(self, view: View) -> None:
        super().__init__(view)
        self._written: dict[bytes, Op] = {}  # slot -> the acknowledged write with the highest stamp
        self._mortal: set[bytes] = set()

    def forgetting(self, leaving: list[Op]) -> None:
        """Record slots that may disappear."""
        self._mortal.update(op.slot for op in leaving if _may_end(op))

    def ended(self, op: Op) -> None:
        """Record a write, or check that a read finds the slot."""
        write = self._written.get(op.slot)
        if op.kind == "write" and op.outcome == OK and (write is None or op.stamp > write.stamp):
            self._written[op.slot] = op
        if write is None or not _denies(self.view, op, write) or self._is_mortal(op.slot):
            return
        if not (self.may_be_lost(op.slot, stamp_time(write.stamp)) or self.is_of_revoked_writer(op.slot)):
            self.fail(f"{describe(op)} finds nothing, though it was written: {describe(write)}")

    def _is_mortal(self, slot: bytes) -> bool:
        if any(op.slot == slot and _may_end(op) for op in self.view.ops):
            return True
        evil = (header for header in self.view.evil_headers if header_slot(header) == slot)
        return slot in self._mortal or any(header[KIND_AT] == DELETE or header_expires_at(header) for header in evil)


class LastingKeys(Checker):
    """Checks that a key with fields keeps its generation, and so its acknowledged fields, until somebody ends it."""

    name = "lasting keys"
    about = "keys"

    def __init__(self, view: View) -> None:
        super().__init__(view)
        self._begun: dict[bytes, tuple[bytes, Op]] = {}
        self._mortal: set[bytes] = set()

    def ended(self, op: Op) -> None:
        """Check that the operation is in the same generation as the first one, or as the last one with an excuse."""
        if op.outcome == MISS and op.base in self._begun:
            self._check_miss(op)
        # A read may see a creation that is never acknowledged, and that loses its race.
        if op.outcome != OK or not op.generation or (op.kind != "write" and op.base not in self._begun):
            return
        generation, first = self._begun.setdefault(op.base, (op.generation, op))
        if op.generation == generation or (op.kind != "write" and op.generation < generation):
            return
        earlier = first if generation < op.generation else op
        if self._is_ended(earlier) or self.may_be_lost(op.base, stamp_time(earlier.generation)):
            if op.kind == "write" and earlier is first:
                self._begun[op.base] = op.generation, op
        else:
            self.fail(f"{describe(op)} is of another generation than {describe(first)}, which nobody ended")

    def _check_miss(self, op: Op) -> None:
        generation, first = self._begun[op.base]
        if not _denies(self.view, op, first) or self._is_ended(first):
            return
        if not self.may_be_lost(op.base, stamp_time(generation)):
            self.fail(f"{describe(op)} finds nothing, although nobody ended the generation of {describe(first)}")

    def forgetting(self, leaving: list[Op]) -> None:
        """Record keys that may disappear."""
        self._mortal.update(op.base for op in leaving if _may_end(op))

    def _is_ended(self, first: Op) -> bool:
        """Return whether a writer may have ended the generation of `first`, by a deletion or in another way."""
        view, base = self.view, first.base
        for op in view.ops:
            is_earlier = op.kind == "delete" and op.outcome == OK and (op.end_us or 0) < first.start_us
            if op.base == base and _may_end(op) and (op.expires_at_us or not is_earlier):
                return True
        return base in self._mortal or any(header_slot(header) == base for header in view.evil_headers)
