"""Takes a lock whose voters have left the cluster, if more than f peers hold it (§9, former keys, rule 5).

Its holders vote for no other header. Nodes without it may refuse to finish it, because former keys could have forged
its votes. If neither side is a quorum, the slot would stay blocked for as long as its entry lives.
"""

from typing import Final

from quorumcache.core import messages as m
from quorumcache.core.messages.verification import verify_lock
from quorumcache.core.model import Header
from quorumcache.core.node.handlers.exact import rules as exact
from quorumcache.core.node.node import Node
from quorumcache.core.node.upkeep.adoption import is_vouched_lock
from quorumcache.core.node.upkeep.question import Question
from quorumcache.core.types.revoked import is_dropped

#: In op_time. Each answer may have a large value, and a slow link needs this long for those of all open questions.
_PATIENCE: Final = 4


class OrphanedLock(Question):
    """Asks all peers for their lock in one slot."""

    topic = "lock"
    slots_max = 1
    open_max = 16
    is_urgent = True

    def __init__(self, node: Node, slots: list[bytes]) -> None:
        super().__init__(node, slots)
        self._shown: list[tuple[Header, m.Locked]] = []
        self._is_adopted = False

    @property
    def patience_us(self) -> int:
        return _PATIENCE * super().patience_us

    @property
    def may_end(self) -> bool:
        has_too_few_holders = len(self._shown) + len(self.silent) <= self.node.configuration.f
        return self._is_adopted or has_too_few_holders or super().may_end

    def begin(self, request_id: int) -> m.Request:
        return m.AskLock(request_id, self.node.configuration.digest, self.slots[0])

    def take(self, peer: int, reply: m.Reply, now_us: int) -> None:
        if not isinstance(reply, m.LockReply) or (locked := reply.locked) is None:
            return
        node = self.node
        header = verify_lock(node.verifier, node.configuration, locked)
        if header.slot not in self.slots:
            return
        self._shown.append((header, locked))
        locks = [lock for _, lock in self._shown]
        for header, lock in self._shown:
            if is_vouched_lock(lock, locks, node.configuration.f):
                self._is_adopted |= _adopt(node, header, lock, now_us)


def _adopt(node: Node, header: Header, lock: m.Locked, now_us: int) -> bool:
    """Store `lock` without granting it, if it is later than the node's own lock and entry. Return whether it was."""
    slot = header.slot
    instances = node.slots.instances
    own = instances.get(slot)
    is_barred = node.slots.frozen or instances.is_silent(slot) or is_dropped(node.configuration, header.raw)
    if is_barred or not exact.replaces_live_entry(node, header, now_us):
        return False
    is_later = lock.ballot > max(own.lock_ballot, node.slots.current[slot].ballot)
    if is_stored := is_later and instances.make_room(slot, now_us, lock):
        instances.put(slot, own.with_lock(lock))
    return is_stored
