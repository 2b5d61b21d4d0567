"""Settles exact slots that are empty at some nodes, whose floors are above the entry of others (§17).

The entry may be obsolete, or the empty nodes may have missed it. One peer cannot tell which, so the node asks its whole
group. Depending on the answers, it drops its entry, takes the others' entry below its floor, or ends its doubt.
node/fences.py has the peers' side.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable
from itertools import islice
from typing import Final, NamedTuple

from quorumcache.core import messages as m
from quorumcache.core.model import Entry, Header, Malformed, header_expires_at, header_is_delete
from quorumcache.core.node import exact
from quorumcache.core.node.fences import NO_FENCE
from quorumcache.core.node.node import Node
from quorumcache.core.node.store.held import Held
from quorumcache.core.node.store.instances import Instances
from quorumcache.core.node.upkeep.entries_beside_locks import EntriesBesideLocks
from quorumcache.core.node.upkeep.received_entries import check_entry, held_of, work_of
from quorumcache.core.quorum import reached_by

#: The most bytes of slots that wait for a question. Each source has an equal share, so that a lying peer
#: cannot crowd out the others. Further slots are found again in a later round.
WAITING_BYTES_MAX: Final = 8 << 20
#: The most open questions, and the most open requests for entries.
OPEN_MAX: Final = 8
#: The most entries that wait to be fetched before the node asks further questions.
_WANTED_MAX: Final = 4 * m.FENCES_MAX
#: The memory and the work for one slot beside its own bytes.
_DISPUTE_COST: Final = 128


class _Question(NamedTuple):
    slots: list[bytes]
    peers: list[int]
    answers: dict[int, list[m.SlotFence]]
    end_us: int


class _Fetch(NamedTuple):
    peer: int
    digests: dict[bytes, bytes]  # by slot
    end_us: int


class Disputes:
    """Sends its requests with `send`. Each one is given up after op_time. Up to `sources` nodes suggest slots."""

    def __init__(
        self,
        node: Node,
        instances: Instances,
        new_id: Callable[[], int],
        send: Callable[[int, m.Request], None],
        *,
        sources: int,
    ) -> None:
        self._node = node
        self._untouched = instances.untouched
        self._instances = instances
        self.beside_locks = EntriesBesideLocks(node, instances, new_id, send)
        self._new_id = new_id
        self._send = send
        self._waiting: dict[bytes, dict[bytes, int]] = {}  # the id of a group -> its slots, in order -> source
        self._waiting_bytes: Counter[int] = Counter()  # by source
        self._share_bytes = WAITING_BYTES_MAX // sources
        #: The slots that wait, are being asked about, or are being fetched.
        self._known: set[bytes] = set()
        self._questions: dict[int, _Question] = {}
        self._wanted: deque[tuple[int, bytes, bytes]] = deque()  # peer, slot, digest
        self._fetches: dict[int, _Fetch] = {}
        #: How many entries the node has dropped or taken.
        self.settled_count = 0

    @property
    def is_busy(self) -> bool:
        """Whether `advance` has work left."""
        return bool(self._known)

    def add(self, slot: bytes, source: int) -> bool:
        """Ask the group about `slot`. Return False if too many slots of the node `source` are waiting."""
        if slot in self._known:
            return True
        if self._waiting_bytes[source] >= self._share_bytes:
            return False
        self._known.add(slot)
        self._waiting_bytes[source] += len(slot) + _DISPUTE_COST
        self._waiting.setdefault(self._node.configuration.group_of(slot).id, {})[slot] = source
        return True

    def advance(self, now_us: int, budget: float) -> int:
        """Give up late requests, and send further ones while `budget` lasts. Return their cost in bytes."""
        for request_id in [each for each, question in self._questions.items() if question.end_us <= now_us]:
            self._conclude(self._questions.pop(request_id), now_us)
        for request_id in [each for each, fetch in self._fetches.items() if fetch.end_us <= now_us]:
            for slot in self._fetches.pop(request_id).digests:
                self._end(slot)
        cost = 0
        while self._wanted and len(self._fetches) < OPEN_MAX and budget > 0:
            self._fetch(now_us)
        while self._waiting and len(self._questions) < OPEN_MAX and len(self._wanted) < _WANTED_MAX and cost < budget:
            cost += self._ask(now_us)
        return cost

    def awaits(self, request_id: int) -> bool:
        """Return whether the reply to `request_id` belongs to `receive`."""
        return request_id in self._questions or request_id in self._fetches

    def receive(self, peer: int, reply: m.Reply, now_us: int) -> int:
        """Take an answer to a question, or entries. Return the cost in bytes. Raises Malformed."""
        question = self._questions.get(reply.id)
        if question is None:
            return self._take_entries(peer, reply, now_us)
        if peer in question.peers and isinstance(reply, m.FencesReply) and len(reply.slots) == len(question.slots):
            question.answers[peer] = reply.slots
            if len(question.answers) == len(question.peers):
                self._conclude(self._questions.pop(reply.id), now_us)
        return 0

    def _end(self, slot: bytes) -> None:
        self._known.discard(slot)
        self._untouched.discard(slot)

    # --- questions ---

    def _ask(self, now_us: int) -> int:
        node, group_id = self._node, next(iter(self._waiting))
        waiting = self._waiting.pop(group_id)
        slots = list(islice(waiting, m.FENCES_MAX))
        for slot in slots:
            self._waiting_bytes[waiting.pop(slot)] -= len(slot) + _DISPUTE_COST
        if waiting:
            self._waiting[group_id] = waiting
        peers = [peer for peer in node.configuration.group_of(slots[0]).members if peer != node.index]
        self._untouched.update(slot for slot in slots if slot not in node.slots.current)
        request = m.Fences(self._new_id(), node.configuration.digest, [], slots)
        self._questions[request.id] = _Question(slots, peers, {}, now_us + node.configuration.op_time_us)
        for peer in peers:
            self._send(peer, request)
        return (sum(map(len, slots)) + len(slots) * _DISPUTE_COST) * len(peers)

    def _conclude(self, question: _Question, now_us: int) -> None:
        turn = self._new_id()
        for at, slot in enumerate(question.slots):
            answers = {peer: fences[at] for peer, fences in question.answers.items()}
            found = list(answers.values())
            if not self._settle(slot, found, now_us) and (digest := self._held_by_quorum(found)):
                holders = sorted(peer for peer, each in answers.items() if each.digest == digest)
                self._wanted.append((holders[turn % len(holders)], slot, digest))
            else:
                self._end(slot)

    def _held_by_quorum(self, answers: list[m.SlotFence]) -> bytes:
        """Return the digest of the entry that q peers hold, or an empty string."""
        counts = Counter(each.digest for each in answers if each.digest)
        return next((digest for digest, count in counts.items() if count >= self._node.configuration.q), b"")

    # --- entries ---

    def _fetch(self, now_us: int) -> None:
        configuration, peer = self._node.configuration, self._wanted[0][0]
        digests: dict[bytes, bytes] = {}
        while self._wanted and self._wanted[0][0] == peer and len(digests) < m.READ_FULL_SLOTS_MAX:
            _, slot, digests[slot] = self._wanted.popleft()
        request = m.ReadFull(self._new_id(), configuration.digest, list(digests))
        self._fetches[request.id] = _Fetch(peer, digests, now_us + configuration.op_time_us)
        self._send(peer, request)

    def _take_entries(self, peer: int, reply: m.Reply, now_us: int) -> int:
        fetch = self._fetches[reply.id]
        if peer != fetch.peer:
            return 0
        del self._fetches[reply.id]
        try:
            if not isinstance(reply, m.ReadFullReply):
                raise Malformed("a reply that does not fit the request")
            entries = [answer.entry for answer in reply.answers[: len(fetch.digests)] if answer.entry is not None]
            for entry in entries:
                self._take(entry, fetch.digests, now_us)
            return sum(work_of(entry) for entry in entries)
        finally:
            for slot in fetch.digests:
                self._end(slot)

    def _take(self, entry: Entry, digests: dict[bytes, bytes], now_us: int) -> None:
        """Store `entry` in spite of the floor, if it is the one that q peers hold and the slot is still untouched."""
        node = self._node
        header = check_entry(node, entry)
        slot = header.slot
        if digests.get(slot) != header.digest or slot not in self._untouched or slot in node.slots.current:
            return
        is_gone = header_is_delete(header.raw) or 0 < header_expires_at(header.raw) <= now_us
        if not (is_gone or node.configuration.is_revoked(header.writer)):
            self.settled_count += self._store(header, held_of(node, header, entry), now_us)

    # --- answers ---

    def _settle(self, slot: bytes, answers: list[m.SlotFence], now_us: int) -> bool:
        """Use the answers about a slot that the node cannot fill. Return False if it can."""
        if slot in self._instances.doubtful:
            self._rule_out(slot, answers)
        elif slot in self._node.slots.current:
            self._drop_if_obsolete(slot, answers, now_us)
        else:
            if NO_FENCE in answers and not self._held_by_quorum(answers):
                holders_count = sum(bool(each.digest) or each == NO_FENCE for each in answers)
                if holders_count >= self._node.configuration.q:
                    self.beside_locks.ask(slot, now_us)
            return False
        return True

    def _store(self, header: Header, held: Held, now_us: int) -> bool:
        instances = self._instances
        if instances.is_silent(header.slot) or instances.get(header.slot).locked is not None:
            return False
        return exact.put_entry(self._node, instances, header, held, now_us)

    def _obsolete_us(self, answers: list[m.SlotFence]) -> int:
        """Return the time up to which q nodes refuse headers: they say so, or one correct peer knows it."""
        configuration = self._node.configuration
        return max(
            reached_by(configuration.q, (each.fence_us for each in answers)),
            reached_by(configuration.f + 1, (each.obsolete_us for each in answers)),
        )

    def _refused_us(self, answers: list[m.SlotFence]) -> int:
        """Return the time up to which more than f peers refuse headers, so that q nodes never agree on one."""
        return reached_by(self._node.configuration.f + 1, (each.fence_us for each in answers))

    def _own_fence(self, slot: bytes) -> list[m.SlotFence]:
        """Return this node's fence if it lost its state. It is then one of the f faulty nodes among q fences."""
        shard = self._node.slots.shard(slot)
        return [m.SlotFence(b"", shard.exact_floor_us, 0)] if shard.number in self._instances.lost else []

    def _rule_out(self, slot: bytes, answers: list[m.SlotFence]) -> None:
        obsolete_us, refused_us = self._instances.ruled_out.get(slot, (0, 0))
        obsolete_us = max(obsolete_us, self._obsolete_us([*answers, *self._own_fence(slot)]))
        refused_us = max(refused_us, self._refused_us(answers))
        if obsolete_us or refused_us:
            self._instances.ruled_out[slot] = obsolete_us, max(obsolete_us, refused_us)

    def _drop_if_obsolete(self, slot: bytes, answers: list[m.SlotFence], now_us: int) -> None:
        slots, instances = self._node.slots, self._instances
        held = slots.current[slot]
        if held.time_us > max(self._obsolete_us(answers), instances.ended_us(slot, now_us)):
            if held.time_us > self._refused_us(answers):
                return
            instances.note_split(slot, held.digest)
            if instances.given_up.get(slot) != held.digest:
                return  # A liar and a node that missed the entry would give the same answers.
        is_due = instances.due_us(slot) < now_us and instances.has_caught_up(slot, now_us)
        if is_due and not (slots.frozen or slots.shard(slot).recovering):
            instances.forget(slot, now_us)
            slots.drop(slot)
            self.settled_count += 1
