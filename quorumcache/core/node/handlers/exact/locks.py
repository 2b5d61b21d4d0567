"""Shows a peer this node's lock in one slot (§9, former keys, rule 5)."""

from quorumcache.core import messages as m
from quorumcache.core.model import slot_parts
from quorumcache.core.node.handlers.exact.rules import instances_of
from quorumcache.core.node.state import NodeState


def answer(node: NodeState, request: m.AskLock, now_us: int) -> m.Reply:
    """Answer an `AskLock`. Raises Malformed."""
    slot_parts(request.slot)
    return m.LockReply(request.id, now_us, instances_of(node).get(request.slot).locked)
