"""The true state of a run's epochs: which have begun, which is ordered, and which nodes are behind."""

from typing import Final

from quorumcache.core.config import Configuration, SignedConfiguration
from sim.protocol.world.nodes import NodeProcess

#: The time of a revocation whose epoch has not begun.
NOT_YET_US: Final = 1 << 62


class Epochs:
    """The epochs that `nodes` go through, beginning with `first`."""

    def __init__(self, first: Configuration, nodes: list[NodeProcess]) -> None:
        self._nodes = nodes
        #: All configurations that began at a correct node, in order.
        self.chain = [first]
        #: The signed successor of the last configuration, or None.
        self.ordered: SignedConfiguration | None = None
        #: True if a correct node sealed for `ordered`. This epoch then has to begin.
        self.is_coming = False

    @property
    def is_settled(self) -> bool:
        """True if all correct nodes are in the last epoch and have recovered the shards that they joined."""
        return not self.is_coming and not any(
            self.lags(node) or node.joining for node in self._nodes if not node.is_byzantine
        )

    def lags(self, node: NodeProcess) -> bool:
        """Return whether `node` is behind the last epoch.

        A member of that epoch is behind until it has activated the epoch. A removed node is behind until it has left.
        """
        last = self.chain[-1]
        membership = node.membership
        if last.node_by_key(node.key.public) is not None:
            return membership is None or membership.configuration.digest != last.digest
        return membership is not None and not membership.has_left
