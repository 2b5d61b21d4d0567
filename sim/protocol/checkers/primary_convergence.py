"""Checks that all correct nodes of a group end with the same data in mode `primary` (§10).

Forwarding and anti-entropy bring each node the highest entry, by stamp and digest. So some rounds after the faults,
each correct node must have every entry that any correct node had when `quieted` was called, or a higher one.
That includes a replaced node, which hands its entries over.

The checker skips keys that were deleted or may expire, because each node drops them by its own clock. It also skips
keys of revoked writers, entries of retired ones, and keys that a node had no room for.
"""

from quorumcache.core.model import DELETE, KIND_AT, header_slot, header_writer
from quorumcache.core.node.store.records import StoredEntry
from sim.base.record import Op
from sim.protocol.checkers.base import Checker, View

_STOPPING = frozenset(("partition", "one_way", "crash", "wipe", "slow", "ambush", "rolling", "disk", "lag", "outage"))


class PrimaryConvergence(Checker):
    """Compares the entries of correct nodes."""

    name = "primary in step"
    needs = ("repair",)
    about = "primary"

    def __init__(self, view: View) -> None:
        super().__init__(view)
        self._highest: dict[bytes, StoredEntry] = {}
        self._mortal: set[bytes] = set()

    def started(self, op: Op) -> None:
        """Record slots that may disappear."""
        if op.kind == "delete" or (op.kind == "write" and "expire" in self.view.features):
            self._mortal.add(op.slot)

    def quieted(self) -> None:
        """Record the highest entry of each slot."""
        if not self.applies:
            return
        present = [self.view.node_at(info.index) for info in self.view.configuration.nodes]
        for node in (*present, *(each for each in self.view.nodes if each not in present)):
            if node.is_byzantine or node.down:  # A node that was replaced may never start again.
                continue
            for slot, stored in node.node.slots.current.items():
                is_higher = slot not in self._highest or _order(stored) > _order(self._highest[slot])
                if not (is_higher and self.view.configuration.is_primary(slot) and node.serves(slot)):
                    continue
                if node in present or not self._may_hand_over_fail():
                    self._highest[slot] = stored
                else:
                    self.leave_out("writes of a replaced node whose hand-over may have met a fault")

    def _may_hand_over_fail(self) -> bool:
        """Return whether the run has lying successors, or faults that stop a node or keep entries from it."""
        first, *later = self.view.chain
        joined = (
            self.view.node_at(x.index, epoch) for epoch in later for x in epoch.nodes if not first.node_by_key(x.key)
        )
        return any(node.is_byzantine for node in joined) or not _STOPPING.isdisjoint(self.view.features)

    def healed(self) -> None:
        """Check that every correct node has these entries. Nodes had time for some rounds with each peer."""
        self._mortal.update(header_slot(raw) for raw in self.view.evil_headers if raw[KIND_AT] == DELETE)
        for slot, highest in self._highest.items():
            if slot in self._mortal or self.is_of_revoked_writer(slot) or self.is_hampered(slot):
                continue
            if self.cannot_recover(slot):
                continue
            if header_writer(highest.header) in self.view.retired:
                self.leave_out("entries of a retired writer")
                continue
            if self.view.room.was_refused(slot, 0) or self.view.room.lost_until_us(slot) > 0:
                self.leave_out("keys that a node has no room for")
                continue
            for index in self.view.configuration.group_of(slot).members:
                node = self.view.node_at(index)
                stored = node.node.slots.current.get(slot)
                if not node.is_byzantine and (stored is None or _order(stored) < _order(highest)):
                    what = "nothing" if stored is None else "something lower"
                    self.fail(f"node {index} has {what} in {slot[-8:]!r}, although a peer had a higher entry")
                    return


def _order(stored: StoredEntry) -> tuple[bytes, bytes]:
    return stored.stamp, stored.digest
