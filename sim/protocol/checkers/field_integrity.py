"""Checks that reads of keys with fields return only what writers signed for that key (§5.1 and §6).

All entries must belong to the key and to one generation, and each field may appear once. A read must not show an
expired key, or a value, member or share of a writer that was revoked before the read started.

If a write failed for certain, nobody may read its value. A write takes effect at most once, even if its key is
deleted meanwhile (§6, writer 8).
"""

from quorumcache.core.model import (
    VALUE_HASH_AT,
    header_expires_at,
    header_slot,
    header_stamp,
    header_writer,
    value_hash_of,
)
from quorumcache.core.types.base import base_slot_of, generation_of, tombstone_of
from quorumcache.core.types.checkpoints import is_checkpoint
from quorumcache.core.types.counter import writers_of
from sim.base.record import FAILED, OK, Op
from sim.protocol.checkers.base import Checker, View, describe, ms_of
from sim.protocol.checkers.waste import checkpoints_of
from sim.protocol.world.field_client import named


class WholeKeys(Checker):
    """Compares the entries that reads return with the headers that writers signed."""

    name = "integrity of keys"
    about = "keys"
    seen_by_clients = True

    def __init__(self, view: View) -> None:
        super().__init__(view)
        self.seen: dict[int, tuple[bytes, Op]] = {}
        self.failed: dict[int, Op] = {}

    def ended(self, op: Op) -> None:
        """Check the entries of a read, or check that nobody read those of a failed write."""
        if op.kind != "read":
            if op.outcome == FAILED:
                self.failed[op.id] = op
                for number, (_, reader) in self.seen.items():
                    if number == op.id:
                        self.fail(f"{describe(op)} failed for certain, but {describe(reader)} found what it wrote")
                        return
            return
        if op.outcome != OK:
            return
        late_us = 2 * self.view.max_skew_us + self.view.op_time_us
        expires_at_us = header_expires_at(op.base_header)
        if expires_at_us and expires_at_us + late_us < op.start_us:
            self.fail(f"{describe(op)} found a key that had expired at {expires_at_us}")
        slots = [header_slot(raw) for raw, _ in op.fields]
        if header_slot(op.base_header) != op.base or len(set(slots)) != len(slots):
            self.fail(f"{describe(op)} found another key's base, or a field twice")
        for raw, salted in [(op.base_header, None), *op.fields]:
            slot = header_slot(raw)
            if base_slot_of(slot) != op.base or (salted is not None and slot == op.base):
                self.fail(f"{describe(op)} found a field of another key: {named(slot)}")
            elif generation_of(raw) != op.generation:
                self.fail(f"{describe(op)} found field {named(slot)} of another generation")
            elif salted is not None and self._is_left_out(raw, salted):
                continue
            elif salted is not None and value_hash_of(salted) != raw[VALUE_HASH_AT]:
                self.fail(f"{describe(op)} found field {named(slot)} with another value than was signed")
            else:
                self._check_author(op, raw)
                if salted is not None:
                    self._check_rights(op, raw, salted)

    def _is_left_out(self, raw: bytes, salted: bytes) -> bool:
        """Return whether a field is the tombstone that stands for one that a revoked writer has signed."""
        if salted or header_writer(raw) not in self.view.revoked:
            return False
        return any(tombstone_of(signed) == raw for signed in (*self.view.authentic, *self.view.evil_headers))

    def _check_rights(self, op: Op, raw: bytes, salted: bytes) -> None:
        for since_us in filter(None, map(self.view.revoked.get, writers_of(raw, salted))):
            if op.start_us > since_us:
                self.fail(f"{describe(op)} found data of a writer that was revoked at {ms_of(since_us)} ms")

    def _is_checkpoint(self, raw: bytes) -> bool:
        """Return whether nodes have certified `raw`. After a revocation its sum differs, which `Counters` checks."""
        certified = checkpoints_of(self.view, raw)
        has_same_stamp = is_checkpoint(raw) and header_stamp(raw) in map(header_stamp, certified)
        return raw in certified or (has_same_stamp and bool(self.view.revoked))

    def _check_author(self, op: Op, raw: bytes) -> None:
        authors = self.view.authentic.get(raw)
        if authors is None:
            if raw not in self.view.evil_headers and not self._is_checkpoint(raw):
                self.fail(f"{describe(op)} found a header of {named(header_slot(raw))} that its writer never signed")
            return
        for author in authors[-1:]:
            before, reader = self.seen.setdefault(author.id, (raw, op))
            if author.id in self.failed:
                self.fail(f"{describe(op)} found the value of a write that failed for certain: {describe(author)}")
            elif before != raw:
                self.fail(
                    f"{describe(op)} found a write that took effect twice: {describe(author)}; {describe(reader)}"
                )
