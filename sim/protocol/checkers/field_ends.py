"""Checks that the generation of a confirmed field ends only for a cause that the run knows of (§6).

The other checkers of keys accept any later generation. Here one of these must have come between:

- a deletion of the key that was not complete before the write began
- an expiry time that a writer gave that generation
- an eviction, or another loss outside the promise
- a base that a Byzantine writer has signed
"""

from quorumcache.core.model import header_expires_at, header_slot, stamp_time
from quorumcache.core.types.base import generation_of, is_base_slot
from sim.base.record import FAILED, OK, Op
from sim.protocol.checkers.base import Checker, View, describe


class EndedGenerations(Checker):
    """Looks for the cause whenever an operation meets a later generation than a write before it."""

    name = "ends of keys"
    about = "keys"

    def __init__(self, view: View) -> None:
        super().__init__(view)
        self._deletions: dict[bytes, list[Op]] = {}
        #: By base slot and generation: the confirmed write that began last, until the end has been explained.
        self._written: dict[bytes, dict[bytes, Op]] = {}

    def started(self, op: Op) -> None:
        """Record a deletion."""
        if op.kind == "delete" and is_base_slot(op.slot):
            self._deletions.setdefault(op.base, []).append(op)

    def ended(self, op: Op) -> None:
        """Explain the end of each earlier generation, and record a confirmed field."""
        if op.outcome != OK or not op.generation:
            return
        written = self._written.setdefault(op.base, {})
        for generation in [each for each in written if each < op.generation]:
            if not self._has_cause(write := written.pop(generation)):
                self.fail(f"{describe(op)} has a later generation, although nothing ended that of {describe(write)}")
        if not is_base_slot(op.slot) and op.kind != "read":
            written[op.generation] = max(written.get(op.generation, op), op, key=lambda each: each.start_us)

    def _has_cause(self, write: Op) -> bool:
        return (
            any(_may_follow(deletion, write) for deletion in self._deletions.get(write.base, ()))
            or self._may_have_expired(write)
            or any(header_slot(raw) == write.base for raw in self.view.evil_headers)
            or self.may_be_lost(write.base, stamp_time(write.generation))
            or self.is_hampered(write.base)
        )

    def _may_have_expired(self, write: Op) -> bool:
        view = self.view
        bases = (raw for raw in view.authentic if header_slot(raw) == write.base)
        times_us = (header_expires_at(raw) for raw in bases if generation_of(raw) == write.generation)
        return any(0 < time_us <= view.now_us + view.max_skew_us for time_us in times_us)


def _may_follow(deletion: Op, write: Op) -> bool:
    is_earlier = deletion.outcome == OK and deletion.end_us is not None and deletion.end_us < write.start_us
    return deletion.outcome != FAILED and not is_earlier
