"""Checks that acknowledged writes in mode `primary` stay stored (§10).

An acknowledged write is held by `ack` nodes, of which some may be Byzantine. Each correct one keeps the write, or a
higher one, until it loses its memory or leaves the group.

The checker skips writes that a node may drop: if memory is short, if the key expires or is deleted, or if the writer is
revoked.
"""

from quorumcache.core.model import DELETE, header_slot
from sim.base.record import OK, Op
from sim.protocol.checkers.base import Checker, View, describe
from sim.protocol.world.nodes import NodeProcess


class PrimaryDurability(Checker):
    """Counts the nodes that hold each acknowledged write, when it ends and after the faults."""

    name = "durability of primary"
    about = "primary"

    def __init__(self, view: View) -> None:
        super().__init__(view)
        #: By operation: how often each node had lost its memory when the operation started.
        self._lost: dict[int, list[int]] = {}
        #: Each acknowledged write, with the correct nodes that held it, as (node, memory losses of the node so far).
        self._kept: list[tuple[Op, list[tuple[int, int]]]] = []
        self._mortal: set[bytes] = set()

    def started(self, op: Op) -> None:
        """Record the nodes' memory losses, and whether the key may disappear."""
        if op.kind == "read":
            return
        self._lost[op.id] = [node.lost_count for node in self.view.nodes]
        if op.kind == "delete" or op.expires_at_us or "expire" in self.view.features:
            self._mortal.add(op.slot)

    @property
    def excuse(self) -> str:
        """See `Checker.excuse`."""
        return "nodes evict" if "evict" in self.view.features else super().excuse

    def ended(self, op: Op) -> None:
        """Check that enough nodes hold an acknowledged write."""
        lost = self._lost.pop(op.id, None)
        if op.outcome != OK or lost is None or "evict" in self.view.features:
            return
        # Use the client's epoch. A Byzantine node may have acknowledged the write, and left the group in the next
        # epoch. It still has to count among the `liars`.
        configuration = self.view.configuration_of(op.client)
        nodes = [self.view.node_at(i, configuration) for i in configuration.group_of(op.slot).members]
        liars = sum(node.is_byzantine for node in nodes)
        correct = [node for node in nodes if not node.is_byzantine]
        holders = [node for node in correct if holds(node, op)]
        gone = sum(node not in holders and node.lost_count > lost[node.number] for node in correct)
        ack = max(info.ack for info in configuration.namespaces)
        if not self._is_mortal(op.slot):
            if len(holders) + gone + liars < ack:
                self.fail(f"{describe(op)} was acknowledged for {ack} nodes, but {len(holders)} correct nodes hold it")
            self._kept.append((op, [(node.number, node.lost_count) for node in holders]))

    def healed(self) -> None:
        """Check that the nodes that held each write still hold it, or a higher one."""
        for op, holders in self._kept:
            if self._is_mortal(op.slot):
                continue
            for index, lost_count in holders:
                node = self.view.nodes[index]
                if node.lost_count == lost_count and node.serves(op.slot) and not holds(node, op):
                    self.fail(f"{describe(op)} was acknowledged, but is gone from node {index}, which lost nothing")
                    return

    def _is_mortal(self, slot: bytes) -> bool:
        if slot in self._mortal or self.is_of_revoked_writer(slot):
            return True
        if any(h[2] == DELETE and header_slot(h) == slot for h in self.view.evil_headers):
            self._mortal.add(slot)
            return True
        return False


def holds(node: NodeProcess, op: Op) -> bool:
    """Return whether the node stores what `op` wrote, or a higher write."""
    stored = None if node.wiped else node.node.slots.current.get(op.slot)
    return stored is not None and stored.stamp >= op.stamp
