"""Checks that correct writers and nodes never sign contradictory statements (§5.7 and §16).

Two such signatures would be a proof of misbehaviour, even if nobody ever has both. For nodes, the checker also looks at
the answers that they would sign on request.
"""

from collections.abc import Iterable
from typing import Any

from quorumcache.core import messages as m
from quorumcache.core.model import STAMP_AT, TIME_AT, header_slot, header_writer
from quorumcache.core.node.handlers.misbehaviour import statement_of
from quorumcache.core.proofs.evidence import Witnessed, may_witness, retracts
from quorumcache.core.types.base import is_base_slot
from sim.protocol.checkers.base import Checker, View
from sim.protocol.world.nodes import NodeProcess


class NoProofPossible(Checker):
    """Records what was signed for each slot and stamp, and what each node held last. It forgets the oldest records."""

    name = "no proof possible"
    remembered_max = 100_000

    def __init__(self, view: View) -> None:
        super().__init__(view)
        self.intents: dict[bytes, bytes] = {}
        self.grants: dict[tuple[int, bytes], bytes] = {}
        self.held: dict[tuple[int, bytes, bytes], Witnessed] = {}

    def asked(self, request: m.Prepare) -> None:
        """Check the headers that a correct client signed."""
        for header in request.headers:
            # These bytes of the header are its stamp.
            before = self.intents.setdefault(header[STAMP_AT] + header_slot(header), header)
            if before is not header and before != header:
                self.fail(f"correct writer {header_writer(header).hex()[:16]} signed two headers under {_told(header)}")
        _bound(self.intents, self.remembered_max)

    def promised(self, node: NodeProcess, request: m.Prepare, reply: m.PrepareReply) -> None:
        """Check the headers that a correct node granted."""
        for i, header in enumerate(request.headers):
            if reply.bitmap[i >> 3] >> (i & 7) & 1:
                before = self.grants.setdefault((node.number, header[STAMP_AT] + header_slot(header)), header)
                if before is not header and before != header:
                    self.fail(f"correct node {node.number} promised two headers under {_told(header)}")
        _bound(self.grants, self.remembered_max)
        self._witness(node, (header_slot(header) for header in request.headers))

    def committed(self, node: NodeProcess, request: m.Commit, reply: m.CommitReply) -> None:
        """Check the slots that a correct node may have changed."""
        self._witness(node, (header_slot(item.header) for bundle in request.bundles for item in bundle.items))

    def _witness(self, node: NodeProcess, slots: Iterable[bytes]) -> None:
        for slot in slots:
            if is_base_slot(slot) and may_witness(node.configuration, slot):
                now = statement_of(node.node, slot, b"", 0)
                name = (node.number, now.incarnation, slot)
                before = self.held.get(name)
                self.held[name] = now
                if before is not None and (how := retracts(before, now)):
                    self.fail(f"correct node {node.number} would retract its signed answer about {slot[-8:]!r}: {how}")
        _bound(self.held, self.remembered_max)


def _told(header: bytes) -> str:
    return f"stamp {header[TIME_AT].hex()} of slot {header_slot(header)[-8:]!r}"


def _bound(remembered: dict[Any, Any], count_max: int) -> None:
    while len(remembered) > count_max:
        del remembered[next(iter(remembered))]
