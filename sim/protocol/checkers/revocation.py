"""Checks that revocation is final (§5.5).

Once q nodes have activated an epoch that revokes a writer, no later read may return that writer's values. Writes that a
revoked or retired writer starts afterwards must fail. And no correct node in such an epoch may hold the revoked
writer's entries, except those that count as tombstones. field_integrity.py checks the reads of keys with fields.
"""

from quorumcache.core.model import header_writer
from quorumcache.core.types import FIELD_TYPES
from sim.base.record import OK, Op
from sim.protocol.checkers.base import Checker, View, describe, ms_of
from sim.protocol.world.exact_client import EXACT


class Revocation(Checker):
    """Compares the writers of values that are read with the revoked writers."""

    name = "revocation"
    about = ""

    def __init__(self, view: View) -> None:
        super().__init__(view)
        self.slots: dict[bytes, None] = {}

    def forgetting(self, leaving: list[Op]) -> None:
        """Remember the slots of these operations, so that `finished` still checks them."""
        self.slots.update(dict.fromkeys(op.slot for op in leaving if op.type not in FIELD_TYPES))

    @property
    def applies(self) -> bool:
        """See `Checker.applies`."""
        return bool(self.view.revoked)

    def ended(self, op: Op) -> None:
        """Check the writer of the operation's value, and the nodes that hold the slot."""
        if op.type not in FIELD_TYPES:
            self._check_nodes(op.slot)
        since_us = self.view.revoked.get(op.writer)
        # A compare-and-set that changed nothing returns another writer's entry, like a read.
        is_read = op.kind == "read" or (op.type == EXACT and op.detail == "unchanged")
        is_plain_read = is_read and op.type not in FIELD_TYPES
        if is_plain_read and op.outcome == OK and since_us is not None and op.start_us > since_us:
            self.fail(f"{describe(op)} returned a value of a writer that was revoked at {ms_of(since_us)} ms")
        retired_us = self.view.retired.get(op.writer)
        if not is_read and op.outcome == OK and retired_us is not None and op.start_us > retired_us:
            self.fail(f"{describe(op)} succeeded, but its writer lost its rights at {ms_of(retired_us)} ms")

    def finished(self) -> None:
        """Check all slots again."""
        for slot in dict.fromkeys([*self.slots, *(op.slot for op in self.view.ops if op.type not in FIELD_TYPES)]):
            self._check_nodes(slot)

    def _check_nodes(self, slot: bytes) -> None:
        if not self.view.revoked:
            return
        for process in self.view.nodes:
            stored = process.node.slots.current.get(slot)
            if stored is None or process.is_byzantine:
                continue
            configuration = process.node.configuration
            writer = header_writer(stored.header)
            is_tombstone = configuration.is_exact(slot) and writer in configuration.revoked_with_tombstones
            if configuration.is_revoked(writer) and not is_tombstone:
                self.fail(
                    f"node {process.number} holds an entry of slot {slot[-8:]!r} of a writer revoked in its epoch"
                )
                return
