"""Checks reads in mode `primary` in runs without faults (§10).

This mode promises no freshness. But a read must return the latest acknowledged write, or a higher one, if these
conditions hold:

- The slot's primary is correct, and was never down or cut off.
- All other nodes that the client asks are correct too.
- No client deleted the key. Floors do not count in this mode, so a Byzantine node or writer may bring old values back.
- The read came after the faults, or correct nodes answered within the grace time during the whole run.
"""

from quorumcache.core import messages as m
from quorumcache.core.model import DELETE, header_slot
from sim.base.record import MISS, OK, Op
from sim.protocol.checkers.base import Checker, View, describe
from sim.protocol.world.nodes import NodeProcess


class PrimaryFreshness(Checker):
    """Compares each read with the highest stamp that was acknowledged before it started."""

    name = "freshness of primary"
    about = "primary"
    seen_by_clients = True

    def __init__(self, view: View) -> None:
        super().__init__(view)
        self._highest: dict[tuple[bytes, bool], bytes] = {}
        self._mortal: set[bytes] = set()
        #: By slot and writer, and then by node: the times of the last two answers STALE.
        self._stale_us: dict[tuple[bytes, bytes], dict[int, tuple[int, int]]] = {}
        self._far: set[bytes] = set()  # the slots that client 0 has used after the faults

    def started(self, op: Op) -> None:
        """Record the highest stamp that was acknowledged in this phase."""
        op.bound = self._highest.get((op.slot, op.phase == "final"), b"")
        if op.client == 0 and op.phase == "final":
            self._far.add(op.slot)
        if op.kind == "delete" or "expire" in self.view.features:
            self._mortal.add(op.slot)

    def ended(self, op: Op) -> None:
        """Check a read, or record an acknowledged write."""
        if op.kind != "read":
            where = (op.slot, op.phase == "final")
            if op.outcome == OK and not self._has_passed_over_a_node(op):
                self._highest[where] = max(self._highest.get(where, b""), op.stamp)
            return
        if not op.bound or not self._must_be_fresh(op):
            return
        if op.outcome == OK and op.stamp < op.bound and not self._may_come_back(op):
            self.fail(f"{describe(op)} returned an entry older than an acknowledged one: stamp {op.bound[:8].hex()}")
        if op.outcome == MISS and not self._is_mortal(op.slot):
            self.fail(f"{describe(op)} found nothing, though a write was acknowledged: stamp {op.bound[:8].hex()}")

    def took(self, node: NodeProcess, request: m.Put, reply: m.PutReply) -> None:
        """Record when a node told a writer of a newer entry."""
        for header, code in zip(request.headers, reply.codes, strict=True):
            if code == m.STALE:
                times_us = self._stale_us.setdefault((header_slot(header), request.writer), {})
                times_us[node.number] = times_us.get(node.number, (0, 0))[1], self.view.now_us

    def _has_passed_over_a_node(self, op: Op) -> bool:
        """Return whether a node claimed a newer entry twice during the write. The client then does not wait for it."""
        firsts_us = [first_us for first_us, _ in self._stale_us.get((op.slot, op.writer), {}).values()]
        return self._leave_out_if(max(firsts_us, default=-1) >= op.start_us, "writes that lost two races at one node")

    def _must_be_fresh(self, op: Op) -> bool:
        """Return whether the conditions hold under which a read must be fresh."""
        view = self.view
        if op.phase != "final" and not view.calm:
            return False
        if "evict" in view.features or ("far" in view.features and op.slot in self._far):
            self.leave_out("keys that may be evicted, or that the distant client uses")
            return False
        configuration = view.configuration
        order = configuration.order_of_shard(configuration.shard_of(op.slot))
        ack = max(info.ack for info in configuration.namespaces)
        if ack == 1:
            order = order[:1]
        return not any(node.is_byzantine or node.down for node in map(view.node_at, order))

    def _may_come_back(self, op: Op) -> bool:
        """Return whether an adversary may have restored an old value.

        That is possible once nodes have dropped the tombstone.
        """
        has_adversary = bool(self.view.evil_writers) or any(node.is_byzantine for node in self.view.nodes)
        return has_adversary and self._is_mortal(op.slot)

    def _is_mortal(self, slot: bytes) -> bool:
        return slot in self._mortal or any(h[2] == DELETE and header_slot(h) == slot for h in self.view.evil_headers)
