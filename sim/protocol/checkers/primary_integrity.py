"""Checks integrity in mode `primary` (§10): reads return only what an authorised writer signed.

The writer must have signed the value for the slot that is read. A value of a write that failed for certain must not be
read either.

Two cases are allowed:

- A value appears with two stamps, because its write was refused once and sent again.
- A Byzantine node shows a value of a retired writer, although correct nodes denied that write. A reader cannot tell
  whether the writer signed the value before it was retired.
"""

from collections.abc import Iterator

from quorumcache.core.model import DELETE, KIND_AT, STAMP_AT, header_slot, header_writer
from quorumcache.core.node.store.records import StoredEntry
from sim.base.record import FAILED, OK, Op
from sim.protocol.checkers.base import Checker, View, describe
from sim.protocol.world.nodes import NodeProcess


class PrimaryIntegrity(Checker):
    """Compares the values that reads return with those that correct clients wrote or the adversary signed."""

    name = "integrity of primary"
    about = "primary"
    seen_by_clients = True

    def __init__(self, view: View) -> None:
        super().__init__(view)
        self.written: dict[bytes, Op] = {}
        self.read: dict[bytes, Op] = {}

    def started(self, op: Op) -> None:
        """Record the value of a write."""
        if op.kind == "write":
            self.written[op.value] = op

    def quieted(self) -> None:
        """Check that correct nodes hold no forged entry."""
        for node, slot, stored in self._stored():
            if self._is_forged(node, slot, stored):
                break  # One violation is enough.

    def _stored(self) -> Iterator[tuple[NodeProcess, bytes, StoredEntry]]:
        for node in self.view.nodes:
            if not node.is_byzantine:
                for slot, stored in node.node.slots.current.items():
                    if stored.salted and stored.header[KIND_AT] != DELETE and self.view.configuration.is_primary(slot):
                        yield node, slot, stored

    def _is_forged(self, node: NodeProcess, slot: bytes, stored: StoredEntry) -> bool:
        write = self.written.get(stored.salted[16:])
        if write is not None and (write.slot, write.writer) == (slot, header_writer(stored.header)):
            return False
        if stored.header in self.view.evil_headers:
            return False
        self.fail(f"node {node.number} holds in {slot[-8:]!r} what its writer never signed: {stored.salted[16:]!r}")
        return True

    def ended(self, op: Op) -> None:
        """Check the value of a read, or check that nobody read the value of a failed write."""
        if op.kind != "read":
            if op.outcome == FAILED and op.value in self.read and op.writer not in self.view.barred:
                self.fail(f"{describe(op)} failed for certain, but {describe(self.read[op.value])} returned its value")
            return
        if op.outcome != OK:
            return
        write = self.written.get(op.value)
        if write is None:
            header = op.stamp, op.slot
            if op.writer not in self.view.evil_writers:
                self.fail(f"{describe(op)} returned a value that its writer never wrote")
            elif not any((h[STAMP_AT], header_slot(h)) == header for h in self.view.evil_headers):
                self.fail(f"{describe(op)} returned a header that its writer never signed")
            return
        self.read.setdefault(op.value, op)
        if write.slot != op.slot or write.writer != op.writer:
            self.fail(
                f"{describe(op)} returned a value of another slot, or under another writer's name: {describe(write)}"
            )
        elif write.outcome == FAILED and write.writer not in self.view.barred:
            self.fail(f"{describe(op)} returned the value of a write that failed for certain: {describe(write)}")
        elif op.expires_at_us and op.expires_at_us + 2 * self.view.max_skew_us + self.view.op_time_us < op.start_us:
            self.fail(f"{describe(op)} returned a value that had expired at {op.expires_at_us}")
