"""Checks that correct nodes accept no forged votes or grants in compare-and-set, and not too few (§17).

A vote or grant counts as forged if its node never signed it. It also counts as forged if its signature or its Merkle
path differs from the one that the node sent.
"""

from collections.abc import Sequence

from quorumcache.core import merkle
from quorumcache.core import messages as m
from quorumcache.core.config import Configuration
from quorumcache.core.model import Grant, digest_of, header_slot
from sim.protocol.checkers.base import Checker, View
from sim.protocol.world.nodes import NodeProcess


class NoForgedBallots(Checker):
    """Records what correct nodes sign, and compares it with the votes and grants that correct nodes accept."""

    name = "no forged ballots"
    about = "exact"

    def __init__(self, view: View) -> None:
        super().__init__(view)
        self._given: set[tuple[bytes, bytes, bool, bytes, bytes, bytes]] = set()
        self._liars: set[bytes] | None = None

    def balloted(self, node: NodeProcess, request: m.Vote | m.Lock, reply: m.BallotReply) -> None:
        """Record the node's signature, and check the votes that the node accepted."""
        root = merkle.root_of(digest_of(request.header))
        if not reply.code:
            is_grant = isinstance(request, m.Lock)
            self._given.add((request.configuration, node.key.public, is_grant, root, request.ballot, reply.signature))
        if isinstance(request, m.Lock):
            self._check(node, False, root, request.ballot, request.votes, request.header)
        elif request.votes:
            self._check(node, False, root, request.lock_ballot, request.votes, request.header)

    def committed(self, node: NodeProcess, request: m.Commit, reply: m.CommitReply) -> None:
        """Check the grants in certificates that the node accepted."""
        for bundle in request.bundles:
            certificate = bundle.certificate
            if certificate.ballot:
                header = bundle.items[0].header
                epochs = [each for each in self.view.chain if each.digest == certificate.configuration]
                self._check(node, True, certificate.root, certificate.ballot, certificate.grants, header, epochs)

    def _check(
        self,
        node: NodeProcess,
        is_grant: bool,
        root: bytes,
        ballot: bytes,
        signed: Sequence[Grant],
        header: bytes,
        epochs: Sequence[Configuration] = (),
    ) -> None:
        """Check that q nodes really signed all of `signed` in the same epoch: one of `epochs`, or by default any."""
        what = "granted" if is_grant else "voted for"
        signers = [one.node for one in signed]
        if len(set(signers)) < min(epoch.q for epoch in epochs or self.view.chain):
            self.fail(f"node {node.number} took it for a quorum that nodes {signers} {what} a header")
        if self._liars is None:
            self._liars = {other.key.public for other in self.view.nodes if other.is_byzantine}
        liars = self._liars
        given = self._given

        def is_given(epoch: Configuration, one: Grant) -> bool:
            key = epoch.nodes[one.node].key if one.node < len(epoch.nodes) else b""
            return key in liars or (epoch.digest, key, is_grant, root, ballot, one.signature) in given

        if not any(all(is_given(epoch, one) for one in signed) for epoch in epochs or self.view.chain):
            self.fail(
                f"node {node.number} accepted that nodes {signers} {what} a header of "
                f"{header_slot(header)[-8:]!r} in a ballot, but they did not send these signatures for it"
            )
