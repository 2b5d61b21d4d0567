"""Checks that, after the faults, reads of a key with fields return what was written last.

In the final phase operations do not overlap. A later read of the key or of the field must find the last write, and a
deleted key must be a miss. These results are also allowed:

- A miss, if a correct node lost the key outside the promise, and another is down or claims to lack it too. The other
  nodes are then too few for a quorum (§5.6).
- A touch that misses, if a correct node lost the key outside the promise, and the last write failed. The liveness
  checker judges that write.
- A miss or a newer generation, if a Byzantine writer ended the key or started it again. A Byzantine node may commit
  such a write late.
- A miss, if a Byzantine writer gave the key an expiry time that has passed.
- An uncertain miss or a failed touch, if the correct nodes are split over the key (decision 0093).
- A miss, if the read has to write the key back and too many nodes are faulty or lack room (§4).
"""

from quorumcache.core import messages as m
from quorumcache.core.model import STAMP_AT, header_expires_at, header_is_delete, header_slot, stamp_time
from quorumcache.core.types.base import base_slot_of, generation_of, is_base_slot, rank_of
from sim.base.record import MISS, OK, Op
from sim.protocol.checkers.base import Checker, View, describe
from sim.protocol.checkers.blocked import excuse_if_split
from sim.protocol.world.nodes import NodeProcess


class ConvergedKeys(Checker):
    """Compares the reads of the final phase with the last write of their key."""

    name = "convergence of keys"
    about = "keys"
    seen_by_clients = True

    def __init__(self, view: View) -> None:
        super().__init__(view)
        self.last: dict[bytes, Op] = {}
        self.there: dict[bytes, bool] = {}
        #: By base slot and node: when the node last had no room for an entry of the key.
        self.full_us: dict[bytes, dict[int, int]] = {}
        #: By base slot: the highest base that correct nodes have, or had before all of them dropped it.
        self.highest: dict[bytes, bytes] = {}

    def ended(self, op: Op) -> None:
        """Record a write, or check that a read finds the last one."""
        if op.phase != "final" or self.is_hampered(op.base):
            return
        self._look(op.base)
        if op.kind != "read":
            if op.kind != "touch":
                self.last[op.base] = op
            self.there[op.base] = not (op.kind == "delete" and is_base_slot(op.slot))
            # The liveness checker decides whether nodes may be full.
            is_full = "the node is full" in op.detail
            is_failed_touch = op.kind == "touch" and op.outcome != OK and not is_full
            if is_failed_touch and not (self._is_let_go(op) or self._lacks_checkpoint(op) or self._is_split(op)):
                self.fail(f"{describe(op)} did not give the key a new time to live, after the healing")
            return
        last = self.last.get(op.base)
        if last is None or last.outcome != OK or self._lacks_checkpoint(op):
            return
        if last.start_us > op.start_us:  # A large key is read in many steps, and the next write did not wait for them.
            self.leave_out("reads that overlap the last write")
            return
        if not self.there[op.base]:
            if op.outcome != MISS:
                self.fail(f"{describe(op)} found a key that was deleted, after the healing: {describe(last)}")
            return
        if op.outcome == MISS and (self._is_let_go(op) or self._is_split(op)):
            return
        if op.outcome == OK and op.generation > last.generation and self._is_begun_by_adversary(op):
            return
        if op.outcome != OK or op.generation != last.generation:
            self.fail(
                f"{describe(op)} did not find the key as it was written last, after the healing: {describe(last)}"
            )
        elif is_base_slot(op.slot) or op.slot == last.slot:
            found = {header_slot(raw): raw[STAMP_AT] for raw, _ in op.fields}
            if found.get(last.slot) != last.stamp:
                self.fail(f"{describe(op)} lacks what was written last, after the healing: {describe(last)}")

    def committed(self, node: NodeProcess, request: m.Commit, reply: m.CommitReply) -> None:
        """Record when a node had no room."""
        if m.COMMIT_FULL not in reply.codes:
            return
        headers = [item.header for bundle in request.bundles for item in bundle.items]
        for header, code in zip(headers, reply.codes, strict=True):
            if code == m.COMMIT_FULL:
                self.full_us.setdefault(base_slot_of(header_slot(header)), {})[node.number] = self.view.now_us

    def _is_split(self, op: Op) -> bool:
        split = excuse_if_split(self.view, op)
        return self._leave_out_if(bool(split), split)

    def _is_let_go(self, op: Op) -> bool:
        generation = self.last[op.base].generation
        last_us = stamp_time(generation) if generation else 0
        configuration = self.view.configuration
        nodes = [self.view.node_at(i) for i in configuration.group_of(op.base).members]
        full = [i for i, at_us in self.full_us.get(op.base, {}).items() if at_us >= op.start_us]
        if (
            len(full) + sum(node.is_byzantine or node.down for node in nodes) > configuration.n - configuration.q
            and full
        ):
            return True
        evil = [raw for raw in self._bases(op.base) if raw in self.view.evil_headers]
        is_ended = any(
            generation_of(raw) > generation or (header_is_delete(raw) and raw[STAMP_AT] == generation) for raw in evil
        )
        if is_ended or self._is_over(op.base, generation):
            return True
        is_short = any(node.is_byzantine or node.down for node in nodes) and any(
            op.base not in node.node.slots.keys and node.node.slots.floor_of(op.base) >= last_us
            for node in nodes
            if not node.is_byzantine
        )
        is_unwritten = self.last[op.base].outcome != OK and any(
            op.base not in node.node.slots.keys or node.node.slots.is_stranded(op.base)
            for node in nodes
            if not node.is_byzantine
        )
        return (is_short or is_unwritten) and self.may_be_lost(op.base, last_us)

    def _is_begun_by_adversary(self, op: Op) -> bool:
        """Return whether a Byzantine writer started the generation that `op` found.

        It may have withheld the base until now.
        """
        return any(
            header_slot(raw) == op.base and is_base_slot(header_slot(raw)) and generation_of(raw) == op.generation
            for raw in self.view.evil_headers
        )

    def _bases(self, base: bytes) -> list[bytes]:
        nodes = [self.view.node_at(i) for i in self.view.configuration.group_of(base).members]
        keys = [node.node.slots.keys.get(base) for node in nodes if not node.is_byzantine]
        return [key.base.header for key in keys if key is not None]

    def _look(self, base: bytes) -> None:
        bases = self._bases(base)
        if bases:
            self.highest[base] = max(bases, key=rank_of)

    def _is_over(self, base: bytes, generation: bytes) -> bool:
        """Return whether a Byzantine writer gave this generation an expiry time that has passed."""
        raw = self.highest.get(base, b"")
        if raw not in self.view.evil_headers or generation_of(raw) != generation:
            return False
        return 0 < header_expires_at(raw) <= self.view.now_us + self.view.max_skew_us
