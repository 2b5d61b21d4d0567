"""Takes a missed exact entry below the floor, although peers have locked a successor (§17, obsolete entries, rule 6).

The successor may be decided, so the node takes its lock too. Only an `ExactReport` shows locks. A page of it is large,
so the node asks about few slots.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from quorumcache.core import messages as m
from quorumcache.core.messages.verification import is_orphan_lock, verify_lock
from quorumcache.core.model import (
    KEY_BYTES_MAX,
    Entry,
    Header,
    Malformed,
    header_is_delete,
    parse_header,
    slot_of,
    slot_parts,
)
from quorumcache.core.node import exact
from quorumcache.core.node.node import Node
from quorumcache.core.node.store.held import Instance
from quorumcache.core.node.store.instances import Instances
from quorumcache.core.node.upkeep.adoption import is_vouched_lock
from quorumcache.core.node.upkeep.received_entries import check_entry, held_of
from quorumcache.core.proofs.lineage import successor_of

#: The most slots that the node asks about in one op_time.
SLOTS_ASKED_MAX: Final = 4


class EntriesBesideLocks:
    """Sends its requests with `send`. Answers count for op_time at most."""

    def __init__(
        self, node: Node, instances: Instances, new_id: Callable[[], int], send: Callable[[int, m.Request], None]
    ) -> None:
        self._node = node
        self._instances = instances
        self._new_id = new_id
        self._send = send
        self._end_us = 0
        #: Request id -> the slot, and each peer's digest and lock.
        self._questions: dict[int, tuple[bytes, dict[int, tuple[bytes, m.Locked | None]]]] = {}

    def ask(self, slot: bytes, now_us: int) -> None:
        """Ask all peers for their entry and lock in the empty `slot`, unless too many questions are open."""
        configuration, untouched = self._node.configuration, self._instances.untouched_beside_locks
        if now_us >= self._end_us:
            self._end_us = now_us + configuration.op_time_us
            self._questions.clear()
            untouched.clear()
        if len(self._questions) >= SLOTS_ASKED_MAX or any(asked == slot for asked, _ in self._questions.values()):
            return
        request = m.ExactReport(self._new_id(), configuration.digest, configuration.shard_of(slot), slot_before(slot))
        self._questions[request.id] = slot, {}
        untouched.add(slot)
        for peer in configuration.group_of(slot).members:
            if peer != self._node.index:
                self._send(peer, request)

    def receive(self, peer: int, reply: m.ExactReportReply, now_us: int) -> bool:
        """Take a peer's answer, and return whether the node has stored the entry. Raises Malformed."""
        if reply.id not in self._questions or now_us >= self._end_us or not reply.items:
            return False
        node, (slot, answers) = self._node, self._questions[reply.id]
        entry, locked = reply.items[0].entry, reply.items[0].locked
        if entry is None or peer in answers or peer not in node.configuration.group_of(slot).members:
            return False
        header = check_entry(node, entry)
        if header.slot != slot:
            return False
        if locked is not None:
            successor = verify_lock(node.verifier, node.configuration, locked)
            if successor.slot != slot or successor.metadata != successor_of(header.raw):
                raise Malformed("a lock that does not replace the entry beside it")
        answers[peer] = header.digest, locked
        locks = [lock for digest, lock in answers.values() if digest == header.digest]
        shown, f = [lock for lock in locks if lock is not None], node.configuration.f
        credible = (x for x in shown if is_vouched_lock(x, shown, f) or not is_orphan_lock(node.verifier, x))
        highest = max(credible, key=lambda lock: lock.ballot, default=None)
        return len(locks) >= node.configuration.q and self._take(header, entry, highest, now_us)

    def _take(self, header: Header, entry: Entry, lock: m.Locked | None, now_us: int) -> bool:
        node, instances, slot = self._node, self._instances, header.slot
        if slot not in instances.untouched_beside_locks or slot in node.slots.current:
            return False
        if instances.is_silent(slot) or instances.get(slot).locked is not None:
            return False
        if header_is_delete(header.raw) or 0 < header.expires_at_us <= now_us:
            return False
        writers = [header.writer] if lock is None else [header.writer, parse_header(lock.header).writer]
        if any(map(node.configuration.is_revoked, writers)) or not instances.make_room(slot, now_us, lock):
            return False
        if not exact.put_entry(node, instances, header, held_of(node, header, entry), now_us):
            return False
        if lock is not None:
            instances.put(slot, Instance(max(instances.get(slot).promised, lock.ballot), b"", lock))
        return True


def slot_before(slot: bytes) -> bytes:
    """Return a slot after which a report begins with the exact `slot`."""
    namespace, key, _ = slot_parts(slot)
    if any(key):
        return slot_of(namespace, _before(key))
    if len(key) > 1:
        return slot_of(namespace, b"\xff" * (len(key) - 1))
    return slot_of(_before(namespace), b"\xff" * KEY_BYTES_MAX)


def _before(name: bytes) -> bytes:
    return (int.from_bytes(name, "big") - 1).to_bytes(len(name), "big")
