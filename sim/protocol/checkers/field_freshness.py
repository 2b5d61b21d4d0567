"""Checks that no read of a key with fields is stale (§6).

Bases are ordered by their rank: (generation, stamp). After an operation returned a base, a field or a generation, later
operations on the key must return the same one, a higher one, or a miss. A read must also return every field that was
complete in its generation when the read started. In a run where nothing could end a generation, each key must keep its
first one.

Four cases are allowed:

- a missing field that had ended before a checkpoint, or an older tombstone in the place of such a tombstone
- a missing sibling, if the read returns another sibling that has seen it, and so replaces it
- a write with a low stamp, if it reports that it was overtaken
- missing fields of a generation that has ended
"""

from dataclasses import dataclass, field

from quorumcache.core.model import KIND_AT, STAMP_AT, header_is_delete, header_slot
from quorumcache.core.types.base import generation_of, is_base_slot, rank_of
from quorumcache.core.types.siblings import covers, seen_of
from sim.base.record import MISS, OK, Op
from sim.protocol.checkers.base import Checker, View, describe
from sim.protocol.checkers.waste import is_waste
from sim.protocol.world.field_client import named


@dataclass(slots=True)
class KeyState:
    """The completed bases and fields of one key.

    `rank` is the highest rank of a base, and `generation` the highest generation. `is_deleted` is True if that
    generation was deleted. `fields` has the latest header of each of its fields, with the operation that completed it.
    """

    rank: bytes = b""
    generation: bytes = b""
    is_deleted: bool = False
    by: Op | None = None
    fields: dict[bytes, tuple[bytes, Op]] = field(default_factory=dict)

    def name_generation(self, generation: bytes, op: Op) -> None:
        """Record that a quorum reported this generation to an operation."""
        if generation > self.generation:
            self.generation, self.by, self.is_deleted = generation, op, False
            self.fields = {}

    def note_base(self, rank: bytes, is_deleted: bool, op: Op) -> None:
        """Record that a base of this rank is complete."""
        self.name_generation(rank[:48], op)
        if rank > self.rank:
            self.rank = rank
        if is_deleted and rank[:48] == self.generation:
            self.is_deleted = True

    def note_field(self, raw: bytes, op: Op) -> None:
        """Record that a field's entry is complete in its generation."""
        generation = generation_of(raw)
        self.name_generation(generation, op)
        if generation == self.generation:
            slot = header_slot(raw)
            before = self.fields.get(slot)
            if before is None or before[0][STAMP_AT] < raw[STAMP_AT]:
                self.fields[slot] = (raw, op)


def note(state: KeyState, op: Op) -> None:
    """Record what an operation completed."""
    if op.outcome != OK:
        return
    if op.kind == "read":
        state.note_base(rank_of(op.base_header), False, op)
        for raw, _ in op.fields:
            state.note_field(raw, op)
    elif op.fields and op.fields[0][0]:
        raw = op.fields[0][0]
        if is_base_slot(op.slot):
            state.note_base(rank_of(raw), raw[KIND_AT] == 1, op)
        else:
            state.note_field(raw, op)


def is_covered(raw: bytes, others: list[bytes]) -> bool:
    """Return whether one of the sibling headers `others` has seen `raw` and everything that `raw` had seen."""
    return any(covers(seen_of(other), raw) for other in others)


class FreshKeys(Checker):
    """Compares each operation with the bases and fields that were complete when it started."""

    name = "freshness of keys"
    about = "keys"
    seen_by_clients = True

    def __init__(self, view: View) -> None:
        super().__init__(view)
        self.keys: dict[bytes, KeyState] = {}

    def started(self, op: Op) -> None:
        """Record what is complete of the key."""
        state = self.keys.setdefault(op.base, KeyState())
        wanted = state.fields if is_base_slot(op.slot) else {}
        if op.slot in state.fields:
            wanted = {op.slot: state.fields[op.slot]}
        op.known[self.name] = (state.generation, state.rank, state.is_deleted, state.by, dict(wanted))

    def ended(self, op: Op) -> None:
        """Check the operation's result, and record what it completed."""
        state = self.keys[op.base]
        if op.outcome == OK and op.kind == "read":
            self._check_read(op)
        elif op.outcome == OK:
            self._check_write(op)
        elif op.outcome == MISS and op.proven:
            generation, _, _, by, _ = op.known[self.name]
            if generation and by is not None:
                self.fail(f"{describe(op)} missed a key whose generation cannot have ended: {describe(by)}")
        elsewhere = op.outcome == OK and bool(op.generation) and op.generation != state.generation
        if elsewhere and state.by is not None and self.view.must_be_whole(op):
            self.fail(
                f"{describe(op)} has another generation, although the first cannot have ended: {describe(state.by)}"
            )
        note(state, op)

    def _check_read(self, op: Op) -> None:
        generation, rank, is_deleted, by, fields = op.known[self.name]
        who = "" if by is None else f": {describe(by)}"
        if op.generation < generation or (op.generation == generation and is_deleted):
            self.fail(f"{describe(op)} found a generation that was over before it began{who}")
        elif rank_of(op.base_header) < rank:
            self.fail(f"{describe(op)} found an older base than was complete before it began{who}")
        elif op.generation == generation:
            shown = {header_slot(raw): raw for raw, _ in op.fields}
            for slot, (raw, other) in fields.items():
                here = shown.get(slot)
                if here is not None and here[STAMP_AT] >= raw[STAMP_AT]:
                    continue
                if op.type == "siblings" and is_covered(raw, list(shown.values())):
                    continue
                is_absent = here is None or (header_is_delete(here) and header_is_delete(raw))
                if is_absent and is_waste(self.view, raw):
                    continue
                what = "lacks" if here is None else "has an older entry of"
                self.fail(f"{describe(op)} {what} field {named(slot)}, complete before it began: {describe(other)}")
                return

    def _check_write(self, op: Op) -> None:
        generation, rank, is_deleted, by, fields = op.known[self.name]
        who = "" if by is None else f": {describe(by)}"
        if not op.generation:
            self.fail(f"{describe(op)} ended with a stamp that its client never asked for")
        elif is_base_slot(op.slot):
            raw = op.fields[0][0]
            if rank_of(raw) <= rank and not op.overtaken:
                self.fail(f"{describe(op)} does not rank above a base that was complete before it began{who}")
        elif op.generation < generation or (op.generation == generation and is_deleted):
            self.fail(f"{describe(op)} was written under a generation that was over before it began{who}")
        elif op.generation == generation and op.slot in fields and not op.overtaken:
            before = fields[op.slot][0]
            if op.stamp <= before[STAMP_AT]:
                self.fail(
                    f"{describe(op)} took a stamp no higher than an earlier write: {describe(fields[op.slot][1])}"
                )
