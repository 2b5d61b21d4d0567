"""Checks that acknowledged writes in mode `primary` reach the whole group (§10).

Some node must have been asked to forward each acknowledged write. If that node is correct and did not restart, all
correct nodes of the group must have the write, or a higher one, after the faults. The write then survives a crash of
every node that acknowledged it. Anti-entropy would hide a fault here, so each node also has to be sent the write.

The checker skips nodes that lost their memory after the write, because they catch up by other means
(primary_convergence.py). It skips keys that are deleted or expire, and those of revoked writers. It also skips runs in
which nodes lack room.
"""

from quorumcache.core import messages as m
from quorumcache.core.model import DELETE, KIND_AT, header_expires_at, header_slot, header_stamp
from sim.base.record import OK, Op
from sim.protocol.checkers.base import Checker, View, describe
from sim.protocol.world.nodes import NodeProcess


def _headers_in(request: m.Put | m.Forward) -> list[bytes]:
    return request.headers if isinstance(request, m.Put) else [x.header for each in request.bundles for x in each.items]


class Forwarded(Checker):
    """Records which nodes were asked to forward each write."""

    name = "forwarded"
    about = "primary"

    def __init__(self, view: View) -> None:
        super().__init__(view)
        #: By (slot, stamp): the nodes that have to forward the write, each with its `NodeProcess.life`.
        self._promised: dict[tuple[bytes, bytes], set[tuple[int, int]]] = {}
        #: By (slot, stamp): how often each node had lost its memory at that time.
        self._lost: dict[tuple[bytes, bytes], list[int]] = {}
        #: By (node, slot): the highest stamp in a put or forward to that node.
        self._sent: dict[tuple[int, bytes], bytes] = {}
        self._mortal: set[bytes] = set()

    def served(self, node: NodeProcess, request: m.Request, reply: m.Reply) -> None:
        """Record what a correct node was sent."""
        if isinstance(request, m.Put | m.Forward):
            for header in _headers_in(request):
                place = node.number, header_slot(header)
                self._sent[place] = max(self._sent.get(place, b""), header_stamp(header))

    def took(self, node: NodeProcess, request: m.Put, reply: m.PutReply) -> None:
        """Record that a node accepted writes to forward. The node may be Byzantine."""
        for header, code in zip(request.headers, reply.codes, strict=True):
            slot = header_slot(header)
            if header[KIND_AT] == DELETE or header_expires_at(header):
                self._mortal.add(slot)
            if code == m.OK and request.forward:
                life = (node.number, node.life)
                self._promised.setdefault((slot, header_stamp(header)), set()).add(life)
                self._lost[slot, header_stamp(header)] = [each.lost_count for each in self.view.nodes]

    def ended(self, op: Op) -> None:
        """Check that some node has to forward an acknowledged write."""
        if op.kind != "read" and op.outcome == OK and (op.slot, op.stamp) not in self._promised:
            self.fail(f"{describe(op)} was acknowledged, and nobody was asked to pass it on")

    @property
    def excuse(self) -> str:
        """See `Checker.excuse`."""
        return "nodes evict" if "evict" in self.view.features else super().excuse

    def _is_left_on_disk(self, slot: bytes, node: NodeProcess, holders: list[NodeProcess]) -> bool:
        """Return whether only anti-entropy may bring the value, and more than f faults stop it between these nodes."""
        is_apart = node.node.slots.shard(slot).recovering or all(x.node.slots.shard(slot).recovering for x in holders)
        return "cold" in self.view.features and is_apart and self.cannot_recover(slot)

    def healed(self) -> None:
        """Check that all correct nodes have the forwarded writes, or higher ones."""
        if "evict" in self.view.features:
            return
        nodes = {node.number: node for node in self.view.nodes if not node.is_byzantine}
        skipped = self._mortal.union(filter(self.is_of_revoked_writer, {slot for slot, _ in self._promised}))
        for (slot, stamp), takers in self._promised.items():
            alive = [nodes[i] for i, life in sorted(takers) if i in nodes and nodes[i].life == life]
            if not alive or slot in skipped:
                continue
            for node in map(self.view.node_at, self.view.configuration.group_of(slot).members):
                if not node.is_byzantine and node.lost_count == self._lost[slot, stamp][node.number]:
                    stored = node.node.slots.current.get(slot)
                    if (stored is None or stored.stamp < stamp) and not self._is_left_on_disk(slot, node, alive):
                        sender = alive[0].number
                        self.fail(f"node {sender} had to forward {slot[-8:]!r}, and node {node.number} lacks it")
                        return
                    # Forwarding leaves values that are only on disk to anti-entropy.
                    if self._sent.get((node.number, slot), b"") < stamp and "cold" not in self.view.features:
                        self.fail(f"node {alive[0].number} never forwarded {slot[-8:]!r} to node {node.number}")
                        return
