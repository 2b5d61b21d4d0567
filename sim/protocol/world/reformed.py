"""A Byzantine node that has turned honest: the operator has restarted it with the right software and a good clock."""

from quorumcache.core import messages as m
from sim.base.clock import Clock
from sim.protocol.world.nodes import NodeProcess


class ReformedNode(NodeProcess):
    """Takes the place of `liar`, and runs like a correct node with these `features`.

    `is_byzantine` stays True, and checkers do not trust its answers: its key has signed lies, which remain valid.
    """

    def __init__(self, liar: NodeProcess, features: tuple[str, ...], *, keeps_data: bool) -> None:
        liar.crash()
        super().__init__(
            liar.number,
            liar.world,
            liar.network,
            liar.record,
            liar.configuration,
            liar.key,
            liar.verify,
            Clock(liar.world, 0, 0, 0),
            liar.limits,
            liar.observer,
            features,
        )
        self.is_byzantine = True
        self.crash()
        self.state = liar.state
        self.restart(wipe=not keeps_data)

    def _tell_observer(self, request: m.Request, reply: m.Reply) -> None:
        """Tell only of puts, as a liar does. Checkers would count its other answers as correct and as Byzantine."""
        if type(reply) is m.PutReply:
            super()._tell_observer(request, reply)


def is_honest(node: NodeProcess) -> bool:
    """Return whether `node` follows the protocol from now on."""
    return not node.is_byzantine or isinstance(node, ReformedNode)


def can_reform(features: tuple[str, ...]) -> bool:
    """Return whether a run can have a `ReformedNode`. It does not take over the liar's record of epochs."""
    return "epochs" not in features and "revoke" not in features
