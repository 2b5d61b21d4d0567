"""Checks the values that readers compute from the fields of counters and siblings (§6).

A counter's totals must be at least what was acknowledged in its generation before the read started, and at most what
was ever attempted. This only covers correct writers. A writer's totals must also never decrease from one read to the
next. Only those of a Byzantine writer may, after a correct node dropped promises or lost its state: the writer can then
get old totals certified late.

A sibling *has seen* a write if its version vector covers that write, and then it replaces the write. Reads must return
a sibling until they return another one that has seen it. Nodes must refuse siblings that claim to have seen future
writes.
"""

from quorumcache.core import messages as m
from quorumcache.core.model import STAMP_AT, header_slot, header_writer
from quorumcache.core.types import FIELD_TYPES
from quorumcache.core.types.base import field_of, generation_of, is_base_slot
from quorumcache.core.types.checkpoints import is_checkpoint
from quorumcache.core.types.counter import totals_of, writers_of
from quorumcache.core.types.siblings import Siblings, covers, has_seen, seen_of
from sim.base.record import OK, Op
from sim.protocol.checkers.base import Checker, View, describe
from sim.protocol.checkers.waste import is_waste
from sim.protocol.world.nodes import NodeProcess

Sums = tuple[int, int]


def _plus(sums: Sums, amount: int) -> Sums:
    return (sums[0] + amount, sums[1]) if amount > 0 else (sums[0], sums[1] - amount)


class Counters(Checker):
    """Compares a counter's totals with the increments that clients attempted and completed."""

    name = "counters"
    about = "keys"
    seen_by_clients = True

    def __init__(self, view: View) -> None:
        super().__init__(view)
        self.attempted: dict[tuple[bytes, bytes], dict[int, int]] = {}  # (key, generation) -> operation -> amount
        self.acknowledged: dict[tuple[bytes, bytes, bytes], Sums] = {}  # by key, generation and writer
        self.shown: dict[tuple[bytes, bytes], dict[bytes, tuple[Sums, Op]]] = {}

    def signed(self, header: bytes, ops: list[Op]) -> None:
        """Record an attempted increment."""
        for op in ops:
            if op.type == "counter" and op.kind == "write":
                self.attempted.setdefault((op.base, generation_of(header)), {})[op.id] = op.amount

    def started(self, op: Op) -> None:
        """Record the lowest totals that a read may return."""
        if op.type == "counter" and op.kind == "read":
            op.known[self.name] = (
                {(g, writer): sums for (base, g, writer), sums in self.acknowledged.items() if base == op.base},
                {g: dict(fields) for (base, g), fields in self.shown.items() if base == op.base},
            )

    def ended(self, op: Op) -> None:
        """Record an acknowledged increment, or check a read's totals."""
        if op.type != "counter" or op.outcome != OK:
            return
        place = (op.base, op.generation)
        if op.kind == "write":
            share = (*place, op.writer)
            self.acknowledged[share] = _plus(self.acknowledged.get(share, (0, 0)), op.amount)
            return
        if op.kind != "read" or not is_base_slot(op.slot):
            return
        acknowledged, shown = op.known[self.name]
        shares = [
            x for (g, writer), x in acknowledged.items() if g == op.generation and writer not in self.view.revoked
        ]
        low = (sum(added for added, _ in shares), sum(taken for _, taken in shares))
        high = (0, 0)
        for amount in self.attempted.get(place, {}).values():
            high = _plus(high, amount)
        totals = {header_slot(raw): totals_of(raw) for raw, _ in op.fields}
        good = [totals[header_slot(raw)] for raw, _ in op.fields if header_writer(raw) not in self.view.evil_writers]
        sums = (sum(added for added, _ in good), sum(taken for _, taken in good))
        if checkpoint := next((each for each in op.fields if is_checkpoint(each[0])), None):
            # A checkpoint has only one sum, in which a Byzantine writer's part cannot be told from the others.
            is_honest = not set(writers_of(*checkpoint)).intersection(self.view.evil_writers)
            if is_honest and not low[0] - high[1] <= sums[0] - sums[1] <= high[0] - low[1]:
                self.fail(f"{describe(op)} found the totals {sums}: {low} were acknowledged, {high} attempted")
            return
        for i, what in enumerate(("added", "taken away")):
            if not low[i] <= sums[i] <= high[i]:
                self.fail(
                    f"{describe(op)} found {sums[i]} {what} by correct writers: {low[i]} were acknowledged under its "
                    f"generation before it began, {high[i]} attempted"
                )
                return
        before = shown.get(op.generation, {})
        for slot, (least, reader) in before.items():
            here = totals.get(slot, (0, 0))
            if (here[0] < least[0] or here[1] < least[1]) and not self._may_go_back(slot):
                self.fail(f"{describe(op)} found a writer's totals {here}, after {least} in {describe(reader)}")
                return
        kept = self.shown.setdefault(place, {})
        for slot, here in totals.items():
            kept[slot] = (here, op)

    def _may_go_back(self, slot: bytes) -> bool:
        nodes = [process for process in self.view.nodes if not process.is_byzantine]
        has_forgotten = any(process.node.slots.dropped_promises_count or process.life for process in nodes)
        writer = field_of(slot)[:32]
        return writer in self.view.revoked or (has_forgotten and writer in self.view.evil_writers)


class ShownSiblings(Checker):
    """Records which siblings are complete, and which other siblings each has seen."""

    name = "siblings"
    about = "keys"
    seen_by_clients = True

    def __init__(self, view: View) -> None:
        super().__init__(view)
        self.complete: dict[tuple[bytes, bytes], dict[bytes, Op]] = {}  # (key, generation) -> header -> operation

    def started(self, op: Op) -> None:
        """Record which siblings are complete when a read starts."""
        if op.type == "siblings" and op.kind == "read":
            op.known[self.name] = {g: dict(found) for (base, g), found in self.complete.items() if base == op.base}

    def ended(self, op: Op) -> None:
        """Record completed siblings, and check the ones that a read shows."""
        if op.type != "siblings" or op.outcome != OK or (op.kind == "read" and not is_base_slot(op.slot)):
            return
        place = (op.base, op.generation)
        if op.kind == "read":
            self._check(op, op.known[self.name].get(op.generation, {}))
        for raw, _ in op.fields:
            if raw and not is_base_slot(header_slot(raw)):
                self.complete.setdefault(place, {})[raw] = op

    def _check(self, op: Op, complete: dict[bytes, Op]) -> None:
        values = FIELD_TYPES[op.type].value_of(op.fields)
        shown = {raw: salted[16:] for raw, salted in op.fields}
        vectors = {raw: seen_of(raw) for raw in {*shown, *complete}}
        newest: dict[bytes, bytes] = {}
        for raw in (*complete, *shown):
            slot = header_slot(raw)
            newest[slot] = max(newest.get(slot, b""), raw, key=lambda header: header[STAMP_AT])
        for raw, other in complete.items():
            if newest[header_slot(raw)] != raw or header_writer(raw) in self.view.revoked:
                continue
            replaced = any(has_seen(by, raw) for by in complete)
            if replaced and shown.get(raw) in values:
                self.fail(f"{describe(op)} shows a sibling again that was replaced before it began: {describe(other)}")
                return
            if raw not in shown and not any(covers(vectors[by], raw) for by in shown) and not is_waste(self.view, raw):
                self.fail(f"{describe(op)} lacks a sibling, and returns none that replaces it: {describe(other)}")
                return
            if raw in shown and shown[raw] not in values and not any(has_seen(by, raw) for by in shown):
                self.fail(
                    f"{describe(op)} read a sibling that none replaces, but left out its value: {describe(other)}"
                )
                return


class HonestVectors(Checker):
    """Checks that no certified sibling claims to have seen writes more than max_skew ahead of every correct clock."""

    name = "seen"
    about = "keys"

    def committed(self, node: NodeProcess, request: m.Commit, reply: m.CommitReply) -> None:
        """Check the siblings that a correct node accepted as certified."""
        kind = FIELD_TYPES["siblings"]
        assert isinstance(kind, Siblings)
        latest_us = self.view.now_us + self.view.max_skew_us + self.view.max_skew_us // 2
        for bundle in request.bundles:
            for item in bundle.items:
                slot = header_slot(item.header)
                if slot[1 : 1 + slot[0]] != b"siblings" or is_base_slot(slot):
                    continue
                if max(seen_of(item.header).values(), default=0) > latest_us:
                    self.fail(
                        f"a certified sibling claims to have seen writes that are ahead of all clocks: {slot[-8:]!r}"
                    )
                    return
