"""Asks peers for entries that a node has promised, but whose commit did not arrive in time (§8).

The node can take such an entry from one peer only while its promise is open. Afterwards the floor keeps the entry out,
and the rounds of anti-entropy may come too late. So the node asks all peers for digests, and fetches the entry from a
peer that has the promised one. The same holds for a header that the node has locked (§17). `AntiEntropy` drives this.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import islice, takewhile
from typing import Final

from quorumcache.core import messages as m
from quorumcache.core.model import ABSENT_DIGEST, TIME_US_MAX, Header, parse_header, stamp_time
from quorumcache.core.node.node import Node
from quorumcache.core.types.base import is_base_slot

#: The most promises that are asked about at once. The oldest come first.
ASKED_MAX: Final = 4096
DIGEST_BYTES: Final = 32


class OverduePromises:
    """Sends requests about overdue promises with `send`. `requests` maps the id of each to its peer and request.

    The caller passes replies with digests to `answered`, and stores the entries of the other replies.
    """

    __slots__ = ("_new_id", "_node", "_send", "_wanted", "requests")

    def __init__(self, node: Node, new_id: Callable[[], int], send: Callable[[int, m.Request], None]) -> None:
        self._node = node
        self._new_id = new_id
        self._send = send
        self._wanted: dict[bytes, dict[bytes, int]] = {}  # slot -> the digests promised there, and their values' sizes
        self.requests: dict[int, tuple[int, m.Request]] = {}

    def due_us(self, not_before_us: int) -> int:
        """Return when to call `ask`, not before `not_before_us`. Without promises and votes, that is TIME_US_MAX."""
        if self._node.slots.instances:
            return not_before_us
        oldest = next(iter(self._node.slots.promises), None)
        if oldest is None:
            return TIME_US_MAX
        return max(not_before_us, oldest.recorded_us + self._node.configuration.op_time_us)

    def ask(self, now_us: int, bytes_max: float) -> int:
        """Ask the other members about promises and locks that are older than op_time, and return the cost in bytes.

        The cost stays near or below `bytes_max`. Unanswered earlier requests are forgotten.
        """
        node = self._node
        self.requests.clear()
        self._wanted.clear()
        asked: dict[int, list[bytes]] = {}
        size = 0
        for header in islice(self._overdue(now_us), ASKED_MAX):
            slot = header.slot
            if node.slots.type_of(slot) is not None and not is_base_slot(slot):
                continue  # No floor keeps a field out of its key. The rounds of anti-entropy bring it.
            if slot not in self._wanted:
                if size > bytes_max:
                    break
                self._wanted[slot] = {}
                for peer in node.configuration.group_of(slot).members:
                    if peer != node.index:
                        asked.setdefault(peer, []).append(slot)
                        size += len(slot) + DIGEST_BYTES
            self._wanted[slot][header.digest] = header.size
        for peer, slots in asked.items():
            for at in range(0, len(slots), m.READ_SLOTS_MAX):
                self._ask(peer, m.Read(self._new_id(), self._digest, slots[at : at + m.READ_SLOTS_MAX]))
        return size

    def _overdue(self, now_us: int) -> Iterator[Header]:
        slots, before_us = self._node.slots, now_us - self._node.configuration.op_time_us
        for promise in takewhile(lambda promise: promise.recorded_us <= before_us, slots.promises):
            yield promise.header
        instances = slots.instances
        if instances is None:
            return
        for slot, instance in instances.items():
            locked = instance.locked
            # A lock may stay for ever, so later the rounds of anti-entropy have to bring its entry.
            if locked is not None and stamp_time(locked.ballot) <= before_us and now_us <= instances.due_us(slot):
                yield parse_header(locked.header)

    @property
    def _digest(self) -> bytes:
        return self._node.configuration.digest

    def _ask(self, peer: int, request: m.Request) -> None:
        self.requests[request.id] = (peer, request)
        self._send(peer, request)

    def answered(self, peer: int, request: m.Read, reply: m.ReadReply, bytes_max: float) -> None:
        """Ask `peer` for the promised entries that its `reply` shows, up to about `bytes_max` bytes of values."""
        slots = self._node.slots
        wanted: list[bytes] = []
        size = 0
        for i, slot in enumerate(request.slots):
            digest = reply.digests[DIGEST_BYTES * i : DIGEST_BYTES * (i + 1)]
            if digest == slots.digest_at(slot) or size > bytes_max:
                continue
            if digest in self._wanted.get(slot, ()):
                wanted.append(slot)
                size += self._wanted[slot][digest]
            elif slots.type_of(slot) is not None and digest != ABSENT_DIGEST:
                wanted.append(slot)  # The digest of a key with fields does not tell its base.
        for at in range(0, len(wanted), m.READ_FULL_SLOTS_MAX):
            part = wanted[at : at + m.READ_FULL_SLOTS_MAX]
            self._ask(peer, m.ReadFull(self._new_id(), self._digest, part))
