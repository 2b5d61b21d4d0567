"""Checks siblings against the history, without looking at any version vector (§6).

A write *has seen* the siblings in the read that gave its context, and all that these had seen. A read must return each
acknowledged sibling, or one that has seen it. It must return none that an acknowledged or returned sibling has seen.
A revoked writer's siblings go, and those that it had seen do not return.

The history does not show which siblings a Byzantine writer has read. So a key is judged until a read finds a sibling
of such a writer. `ShownSiblings` goes on from there.
"""

from collections.abc import Iterable

from quorumcache.core.model import SALT_BYTES, header_slot, header_writer
from quorumcache.core.types import FIELD_TYPES
from quorumcache.core.types.base import base_slot_of, is_base_slot, tombstone_of
from sim.base.record import OK, Op
from sim.protocol.checkers.base import Checker, View, describe
from sim.protocol.checkers.waste import checkpoints_of
from sim.protocol.world.field_client import CONTEXT


class Causality(Checker):
    """Derives which write has seen which. A set of headers is an integer with one bit for each."""

    name = "causality"
    about = "keys"
    seen_by_clients = True

    def __init__(self, view: View) -> None:
        super().__init__(view)
        self._writes: list[Op] = []
        #: By header: its position in `_writes`, and the headers that it has seen.
        self._positions: dict[bytes, int] = {}
        self._seen: dict[bytes, int] = {}
        #: Key -> generation -> the acknowledged headers, and those that they have seen.
        self._complete: dict[bytes, dict[bytes, tuple[int, int]]] = {}
        self._attacked: set[bytes] = set()

    def signed(self, header: bytes, ops: list[Op]) -> None:
        """Record the siblings that a write has seen."""
        for op in ops:
            if op.type == "siblings" and op.kind == "write" and header not in self._seen:
                read, inherited = self._sets_of(op.known.get(CONTEXT, ()))
                self._positions[header], self._seen[header] = len(self._writes), read | inherited
                self._writes.append(op)
                dead = tombstone_of(header)  # After a revocation, reads show this header instead.
                self._positions[dead], self._seen[dead] = self._positions[header], self._seen[header]

    def started(self, op: Op) -> None:
        """Record which writes are acknowledged when a read starts."""
        if op.type == "siblings" and op.kind == "read":
            op.known[self.name] = dict(self._complete.get(op.base, {}))

    def ended(self, op: Op) -> None:
        """Record an acknowledged write, or check a read."""
        if op.type != "siblings" or op.outcome != OK:
            return
        if op.kind == "write":
            generations = self._complete.setdefault(op.base, {})
            acknowledged, replaced = generations.get(op.generation, (0, 0))
            own, seen = self._sets_of(raw for raw, _ in op.fields)
            generations[op.generation] = acknowledged | own, replaced | seen
        elif op.kind == "read" and is_base_slot(op.slot):
            if any(header_writer(raw) in self.view.evil_writers for raw, _ in op.fields) or self._has_revoked_liar(op):
                self._attacked.add(op.base)
            if op.base not in self._attacked:
                self._check(op)

    @property
    def excuse(self) -> str:
        """See `Checker.excuse`."""
        return super().excuse or ("judged until a Byzantine writer wrote a sibling" if self._attacked else "")

    def _has_revoked_liar(self, op: Op) -> bool:
        """Return whether a Byzantine writer has signed a sibling that a checkpoint may have dropped unread."""
        revoked = (raw for raw in self.view.evil_headers if header_writer(raw) in self.view.revoked)
        return any(base_slot_of(header_slot(raw)) == op.base and checkpoints_of(self.view, raw) for raw in revoked)

    def _check(self, op: Op) -> None:
        values = FIELD_TYPES[op.type].value_of(op.fields)
        returned, seen = self._sets_of(raw for raw, salted in op.fields if salted[SALT_BYTES:] in values)
        acknowledged, replaced = op.known[self.name].get(op.generation, (0, 0))
        revoked, hidden = self._sets_of(raw for raw in self._seen if header_writer(raw) in self.view.revoked)
        if wrong := returned & (seen | replaced):
            self.fail(f"{describe(op)} returns a sibling that a later write had seen: {self._name(wrong)}")
        elif lost := acknowledged & ~(returned | seen | revoked | hidden):
            self.fail(f"{describe(op)} lacks a sibling that no returned one has seen: {self._name(lost)}")

    def _sets_of(self, headers: Iterable[bytes]) -> tuple[int, int]:
        """Return the set of the correct writers' `headers`, and the set of all that they have seen."""
        own = seen = 0
        for header in headers:
            if header in self._seen:
                own = own | 1 << self._positions[header]
                seen = seen | self._seen[header]
        return own, seen

    def _name(self, headers: int) -> str:
        return describe(self._writes[headers.bit_length() - 1])
