"""Checks that a correct node can prove each exact entry that it stores (§17, "Together").

After a `CommitAll`, a node puts an entry together from its lock and the grants, and does not verify the result. If a
part did not fit, readers and peers would refuse the entry, and take the node for a liar.
"""

from quorumcache.core import messages as m
from quorumcache.core.model import Malformed, header_slot
from sim.protocol.checkers.base import Checker
from sim.protocol.world.nodes import NodeProcess


class ProvableEntries(Checker):
    """Verifies the entries of correct nodes after each commit, as a reader would."""

    name = "provable entries"
    about = "exact"

    def committed(self, node: NodeProcess, request: m.Commit, reply: m.CommitReply) -> None:
        """Verify the node's entries in the slots of the commit."""
        verifier = node.node.verifier
        for bundle in request.bundles:
            slot = header_slot(bundle.items[0].header)
            stored = node.node.slots.current.get(slot) if bundle.certificate.ballot else None
            if stored is None:
                continue
            try:
                # Use a verifier that remembers no signatures. The value is missing if only the disk has it.
                verifier.under([*verifier.chain.values()]).check_entry(stored.entry(), with_value=bool(stored.salted))
            except Malformed as error:
                self.fail(f"node {node.number} stored an entry of {slot[-8:]!r} that readers refuse: {error}")
