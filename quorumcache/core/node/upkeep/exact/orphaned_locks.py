"""Takes a lock whose voters have left the cluster, if more than f peers hold it (§9, former keys, rule 5).

Its holders vote for no other header. Nodes without it may refuse to finish it, because former keys could have forged
its votes. If neither side is a quorum, the slot would stay blocked for as long as its entry lives.
"""

from __future__ import annotations

from typing import Final

from quorumcache.core import messages as m
from quorumcache.core.messages.verification import verify_lock
from quorumcache.core.model import Header
from quorumcache.core.node.handlers.exact import rules as exact
from quorumcache.core.node.node import Node
from quorumcache.core.node.upkeep.adoption import is_vouched_lock
from quorumcache.core.node.upkeep.exact.entries_beside_locks import report_from
from quorumcache.core.node.upkeep.question import Question
from quorumcache.core.types.revoked import is_dropped

#: In op_time. Each answer is a whole page of a report, and a slow link needs this long for those of all peers.
_PATIENCE: Final = 4


class OrphanedLock(Question):
    """Asks all peers for their lock in one slot. It uses its whole time, so that clients cause few downloads."""

    topic = "lock"
    slots_max = 1
    open_max = 4
    is_urgent = True

    def __init__(self, node: Node, slots: list[bytes]) -> None:
        super().__init__(node, slots)
        self._shown: list[tuple[Header, m.Locked]] = []

    @property
    def patience_us(self) -> int:
        return _PATIENCE * super().patience_us

    @property
    def may_end(self) -> bool:
        return False

    def begin(self, request_id: int) -> m.Request:
        return report_from(request_id, self.node.configuration, self.slots[0])

    def take(self, peer: int, reply: m.Reply, now_us: int) -> None:
        if not isinstance(reply, m.ExactReportReply) or not reply.items or (locked := reply.items[0].locked) is None:
            return
        node = self.node
        header = verify_lock(node.verifier, node.configuration, locked)
        if header.slot not in self.slots:
            return
        self._shown.append((header, locked))
        locks = [lock for _, lock in self._shown]
        for header, lock in self._shown:
            if is_vouched_lock(lock, locks, node.configuration.f):
                _adopt(node, header, lock, now_us)


def _adopt(node: Node, header: Header, lock: m.Locked, now_us: int) -> None:
    """Store `lock` without granting it, if it is later than the node's own lock and entry."""
    slot = header.slot
    instances = node.slots.instances
    own = instances.get(slot)
    is_barred = node.slots.frozen or instances.is_silent(slot) or is_dropped(node.configuration, header.raw)
    if is_barred or not exact.replaces_live_entry(node, header, now_us):
        return
    is_later = lock.ballot > max(own.lock_ballot, node.slots.current[slot].ballot)
    if is_later and instances.make_room(slot, now_us, lock):
        instances.put(slot, own.with_lock(lock))
