"""The clients of an experiment. Like real ones, they look whether a Redis gateway has moved a shared map or set.

No gateway runs here, so a look finds nothing. But the caller waits for it, and fails with it.
quorumcache/client/collections/shared.py has the real rules.
"""

from collections.abc import Callable
from functools import cached_property, partial
from typing import Final

from quorumcache.core.client.outcome import UNAVAILABLE, UNKNOWN, Failed, Found, Missed, Outcome
from quorumcache.core.model import slot_of, slot_parts, stamp_time
from quorumcache.core.types.base import field_slot, generation_of
from sim.base.record import ROOT, Op
from sim.protocol.world.clients import ClientProcess
from sim.protocol.world.exact_client import EXACT
from sim.protocol.world.field_client import Take

#: The types of keys that a gateway can move.
SHARED_TYPES: Final = frozenset(("set", "map"))
#: How often a write reads the exact slot if too few nodes vouch for a miss.
_WRITE_READS_MAX: Final = 4
#: No key has this field, so its read gives only the base.
_NO_FIELD: Final = b"\0"


class SharingClient(ClientProcess):
    """A write looks before and after its fields. A read looks beside them, and again if the key is young or missing."""

    @cached_property
    def _takers(self) -> dict[int, Take]:
        """By the number of an open call: the function that takes the outcome of its fields."""
        return {}

    def _start_fields(self, op: Op, word: str) -> None:
        if op.phase != "faults" or op.type not in self.configuration.shared_namespaces:
            super()._start_fields(op, word)
        elif op.kind == "read":
            self._read(op, word)
        else:
            self._write(op, word)

    def _end(self, op: Op | Take, outcome: Outcome) -> None:
        if isinstance(op, Op) and op.id in self._takers:
            self._takers.pop(op.id)(outcome)
        else:
            super()._end(op, outcome)

    def _read(self, op: Op, word: str) -> None:
        old_us = self.core.clock.time_us(self.stopwatch.read_us()) - 2 * self.configuration.max_skew_us

        def after_both(look: Outcome, fields: Outcome) -> None:
            is_old = isinstance(fields, Found) and stamp_time(generation_of(fields.header)) < old_us
            if is_old or isinstance(look, Failed) or isinstance(fields, Failed):
                self._end_after_look(op, fields, look)
            else:
                self._look(op, partial(self._end_after_look, op, fields))

        take_look, self._takers[op.id] = _joined(after_both)
        super()._start_fields(op, word)
        self._look(op, take_look)

    def _write(self, op: Op, word: str) -> None:
        deletes_key = (op.kind, op.slot) == ("delete", op.base)

        def after_look(look: Outcome, base: Outcome | None = None) -> None:
            if isinstance(look, Failed):
                self._end(op, look)
                return
            if base is not None:
                self.core.generations.note_read(op.base, base, self.stopwatch.read_us())
            if deletes_key:  # The client finds out which generation it deletes.
                self.core.read(field_slot(op.base, _NO_FIELD), self.token(write_fields))
            else:
                write_fields(look)

        def write_fields(read: Outcome) -> None:
            if isinstance(read, Failed):
                self._end(op, read)
                return
            self._takers[op.id] = after_fields
            ClientProcess._start_fields(self, op, word)

        def after_fields(fields: Outcome) -> None:
            if isinstance(fields, Failed):
                self._end(op, fields)
            else:
                self._look(op, partial(self._end_after_look, op, fields))

        if deletes_key or self.core.generations.knows(op.base, self.stopwatch.read_us()):
            self._look(op, after_look)
            return
        take_look, take_base = _joined(after_look)
        self._look(op, take_look)
        self.core.read(field_slot(op.base, _NO_FIELD), self.token(take_base))

    def _look(self, op: Op, take: Take, count: int = 1) -> None:
        """Read the key's exact slot. `take` gets a failure if too few nodes vouch for the miss."""
        is_read = op.kind == "read"

        def after_read(outcome: Outcome) -> None:
            needed = self.configuration.f + 1 if is_read else self.configuration.q
            if not isinstance(outcome, Missed) or outcome.vouchers >= needed:
                take(outcome)
            elif is_read or count == _WRITE_READS_MAX:
                take(Failed(UNAVAILABLE, f"only {outcome.vouchers} nodes vouch that the key has not moved"))
            else:
                self._look(op, take, count + 1)

        op.known["looks"] = op.known.get("looks", 0) + 1
        # The run's own exact keys have the same names as its maps and sets.
        slot = op.known[ROOT] = slot_of(EXACT.encode(), b"root of " + slot_parts(op.base)[1])
        self.core.read(slot, self.token(after_read))

    def _end_after_look(self, op: Op, fields: Outcome, look: Outcome) -> None:
        if not isinstance(look, Failed):
            self._end(op, fields)
        else:
            self._end(op, look if op.kind == "read" else Failed(UNKNOWN, look.detail))


def _joined(then: Callable[[Outcome, Outcome], None]) -> tuple[Take, Take]:
    """Return two functions that take an outcome each. When both have one, `then` gets them."""
    outcomes: dict[int, Outcome] = {}

    def take(place: int, outcome: Outcome) -> None:
        outcomes[place] = outcome
        if len(outcomes) == 2:
            then(outcomes[0], outcomes[1])

    return partial(take, 0), partial(take, 1)
