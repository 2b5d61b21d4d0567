"""Checks that a correct node serves only one epoch at a time (§9).

After it has sealed an epoch, it never serves that epoch again, even if it restarts. Before it has joined an epoch it
serves nothing. As an exception, it may answer a joining node's request for a report about an epoch that has ended.
"""

from quorumcache.core import messages as m
from sim.protocol.checkers.base import Checker, View
from sim.protocol.world.nodes import NodeProcess

_EPOCH_REQUESTS = (m.Follow, m.SealEpoch)


class OneEpoch(Checker):
    """Compares the epochs that nodes serve with the epochs that they sealed.

    A node has sealed an epoch if its record says so, or if it sent its seal to anybody.
    """

    name = "one epoch"
    about = ""

    def __init__(self, view: View) -> None:
        super().__init__(view)
        #: By node: the latest epoch that it served.
        self._served: dict[int, int] = {}
        #: (node, digest of the configuration) for each seal that a node sent.
        self._sent: set[tuple[int, bytes]] = set()

    @property
    def applies(self) -> bool:
        """See `Checker.applies`."""
        return len(self.view.chain) > 1

    def served(self, node: NodeProcess, request: m.Request, reply: m.Reply) -> None:
        """Check that the request belongs to the node's epoch, and that the node has not sealed it."""
        if isinstance(request, _EPOCH_REQUESTS):
            if isinstance(reply, m.SealReply) and any(seal.node == node.key.public for seal in reply.seals):
                self._sent.add((node.number, request.configuration))
            return
        is_sealed = request.configuration in node.seal_record.sealed or (
            (node.number, request.configuration) in self._sent
        )
        kind = type(request).__name__
        membership = node.membership
        assert membership is not None
        if isinstance(request, m.Report | m.ExactReport) and (
            is_sealed or request.configuration in {x.digest for x in membership.known}
        ):
            return
        if is_sealed:
            self.fail(f"node {node.number} answered {kind} in an epoch that it has sealed")
        elif request.configuration != node.configuration.digest:
            self.fail(f"node {node.number} answered {kind} in another epoch than its own")
        epoch = node.configuration.epoch
        if epoch < self._served.get(node.number, 0):
            self.fail(f"node {node.number} answered {kind} in epoch {epoch} after {self._served[node.number]}")
        self._served[node.number] = epoch
