"""Checks that a successful write of a field is stored by enough correct nodes (§6, commit).

The client needs `OK` from q nodes. Only Byzantine nodes may say `OK` without storing the field. Writes that were
overtaken are not checked, because they may end without being stored.
"""

from quorumcache.core import messages as m
from quorumcache.core.model import DELETE, KIND_AT, header_slot
from quorumcache.core.types.base import is_base_slot
from sim.base.record import OK, Op
from sim.protocol.checkers.base import Checker, View, describe
from sim.protocol.world.nodes import NodeProcess


class Confirmed(Checker):
    """Counts the correct nodes that stored each field of correct clients."""

    name = "confirmed"
    about = "keys"

    def __init__(self, view: View) -> None:
        super().__init__(view)
        self.takers: dict[bytes, set[int]] = {}  # header -> nodes that stored it

    def committed(self, node: NodeProcess, request: m.Commit, reply: m.CommitReply) -> None:
        """Record which fields the node stored."""
        headers = [item.header for bundle in request.bundles for item in bundle.items]
        for header, code in zip(headers, reply.codes, strict=True):
            if code == m.OK and header in self.view.authentic:
                self.takers.setdefault(header, set()).add(node.number)

    def ended(self, op: Op) -> None:
        """Check that enough correct nodes stored the field."""
        if op.outcome != OK or op.overtaken or op.kind not in ("write", "delete") or is_base_slot(op.slot):
            return
        raw = op.fields[0][0] if op.fields else b""
        if not raw:
            return
        configuration = self.view.configuration
        members = configuration.group_of(header_slot(raw)).members
        liars = sum(self.view.node_at(i).is_byzantine for i in members)
        if "epochs" in self.view.features:
            liars = configuration.f  # The write may have ended in an earlier epoch, with other nodes.
        takers = self.takers.get(raw, set())
        if len(takers) < configuration.q - liars:
            what = "deletion" if raw[KIND_AT] == DELETE else "value"
            self.fail(f"{describe(op)}: its {what} was taken by nodes {sorted(takers)} only")
