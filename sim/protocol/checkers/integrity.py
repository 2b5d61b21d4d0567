"""Checks that reads return only values that an authorised writer signed for the slot (§5.1).

It also checks that nobody reads an expired value, or the value of a write that failed for certain.
"""

from quorumcache.core.model import STAMP_AT
from sim.base.record import FAILED, OK, Op
from sim.protocol.checkers.base import Checker, View, describe


class Integrity(Checker):
    """Compares the values that reads return with those that correct clients wrote or the adversary signed."""

    name = "integrity"
    seen_by_clients = True

    def __init__(self, view: View) -> None:
        super().__init__(view)
        self.written: dict[bytes, Op] = {}
        self.read: dict[bytes, Op] = {}
        self._forgotten = False

    def started(self, op: Op) -> None:
        """Record the value of a write."""
        if op.kind == "write":
            self.written[op.value] = op

    def forgetting(self, leaving: list[Op]) -> None:
        """Drop the values of these operations. After that, a read of such a value is accepted."""
        self._forgotten = True
        for op in leaving:
            if op.kind == "write":
                self.written.pop(op.value, None)
                self.read.pop(op.value, None)

    def _is_forgotten(self, value: bytes) -> bool:
        """Return whether `value` may come from a forgotten operation. Each value starts with its operation's number."""
        number, by, _ = value.partition(b" by ")
        return self._forgotten and bool(by) and number.isdigit() and int(number) < self.view.ops[-1].id

    def ended(self, op: Op) -> None:
        """Check the value of a read, or check that nobody read the value of a failed write."""
        if op.kind != "read":
            if op.outcome == FAILED and op.value and op.value in self.read:
                self.fail(f"{describe(op)} failed for certain, but {describe(self.read[op.value])} returned its value")
            return
        if op.outcome != OK:
            return
        write = self.written.get(op.value)
        if write is not None:
            if write.slot != op.slot:
                self.fail(f"{describe(op)} returned a value of another slot: {describe(write)}")
            elif write.writer != op.writer:
                self.fail(f"{describe(op)} returned a value under another writer's name: {describe(write)}")
            elif write.outcome == FAILED:
                self.fail(f"{describe(op)} returned the value of a write that failed for certain: {describe(write)}")
            elif write.outcome == OK and not write.overtaken and write.stamp != op.stamp:
                self.fail(f"{describe(op)} returned a value under another stamp than its write got: {describe(write)}")
            elif self.read.setdefault(op.value, op).stamp != op.stamp:
                self.fail(f"{describe(op)} returned a value that took effect twice: {describe(self.read[op.value])}")
        elif self._is_forgotten(op.value):
            return
        elif op.writer not in self.view.evil_writers:
            self.fail(f"{describe(op)} returned a value that its writer never wrote")
        elif not any(h[STAMP_AT] == op.stamp for h in self.view.evil_headers):
            self.fail(f"{describe(op)} returned a header that its writer never signed")
        late_us = 2 * self.view.max_skew_us + self.view.op_time_us
        if op.expires_at_us and op.expires_at_us + late_us < op.start_us:
            self.fail(f"{describe(op)} returned a value that had expired at {op.expires_at_us}")
