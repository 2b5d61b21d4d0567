"""Decides whether this node should have an old compare-and-set entry that some nodes have and others lack.

Nodes soon forget deletions. So they refuse an old entry for a key that they lack, because it could undo a deletion. But
they may only have missed the write. To tell which, this node asks all peers that store the key (§17):

- If this node has the entry and a quorum refuses it, this node drops it.
- If this node lacks the entry and a quorum has it, this node fetches it despite its age.
- If this node is still rebuilding the key from its peers, it notes which entries recovery.py may ignore as too old.
"""

from collections import Counter
from itertools import batched
from zlib import crc32

from quorumcache.core import messages as m
from quorumcache.core.node.handlers.exact import rules as exact
from quorumcache.core.node.handlers.exact.fences import NO_FENCE
from quorumcache.core.node.node import Node
from quorumcache.core.node.upkeep.exact.entries_beside_locks import EntriesBesideLocks, take_below_floor
from quorumcache.core.node.upkeep.question import Question
from quorumcache.core.node.upkeep.received_entries import check_entry
from quorumcache.core.node.upkeep.room import still_lacks_room
from quorumcache.core.quorum import reached_by


def obsolete_until_us(answers: list[m.SlotFence], f: int) -> int:
    """Return the time up to which q nodes refuse headers: they say so, or one correct peer knows it."""
    said_us = reached_by(2 * f + 1, (each.fence_us for each in answers))
    known_us = reached_by(f + 1, (each.obsolete_us for each in answers))
    return max(said_us, known_us)


def refused_until_us(answers: list[m.SlotFence], f: int) -> int:
    """Return the time up to which more than f peers refuse headers, so that q nodes never agree on one."""
    return reached_by(f + 1, (each.fence_us for each in answers))


def held_by_quorum(answers: list[m.SlotFence], q: int) -> bytes:
    """Return the digest of the entry that q peers hold, or an empty string."""
    counts = Counter(each.digest for each in answers if each.digest)
    return next((digest for digest, count in counts.items() if count >= q), b"")


def may_be_held_beside_locks(answers: list[m.SlotFence], q: int) -> bool:
    """Return whether q peers may hold one entry. A peer with a lock does not name its digest."""
    return NO_FENCE in answers and sum(bool(each.digest) or each == NO_FENCE for each in answers) >= q


class Fetch(Question):
    """Asks one of q holders for the entries with `digests`, which are given by slot."""

    topic = "dispute"

    def __init__(self, node: Node, holder: int, digests: dict[bytes, bytes]) -> None:
        super().__init__(node, list(digests))
        self.silent = [holder]
        self._digests = digests

    def take(self, peer: int, reply: m.Reply, now_us: int) -> None:
        for slot, answer in self.full_answers(reply).items():
            if answer.entry is not None:
                header = check_entry(self.node, answer.entry)
                if header.digest == self._digests[slot]:
                    take_below_floor(self.node, header, answer.entry, None, now_us)


class Disputes(Question):
    """Asks the group for its digests and fences in exact slots."""

    topic = "dispute"
    slots_max = m.FENCES_MAX
    open_max = 8

    def __init__(self, node: Node, slots: list[bytes]) -> None:
        super().__init__(node, slots)
        self._instances = exact.instances_of(node)
        self._f = node.configuration.f
        self._answers: dict[int, list[m.SlotFence]] = {}

    def begin(self, request_id: int) -> m.Request:
        self._instances.untouched.update(slot for slot in self.slots if slot not in self.node.slots.current)
        return m.Fences(request_id, self.node.configuration.digest, [], self.slots)

    def take(self, peer: int, reply: m.Reply, now_us: int) -> None:
        if isinstance(reply, m.FencesReply) and len(reply.slots) == len(self.slots):
            self._answers[peer] = reply.slots

    def conclude(self, now_us: int) -> list[Question]:
        node = self.node
        q = self.node.configuration.q
        further = list[Question]()
        wanted: dict[int, list[tuple[bytes, bytes]]] = {}  # holder -> slots and digests
        turn = crc32(b"%d" % now_us)  # A liar may withhold the entry, so later questions choose other holders.
        for at, slot in enumerate(self.slots):
            answers = [fences[at] for fences in self._answers.values()]
            if slot in self._instances.doubtful:
                self._rule_out(slot, answers)
            elif slot in node.slots.current:
                self._drop_if_obsolete(slot, answers, now_us)
            elif digest := held_by_quorum(answers, q):
                if still_lacks_room(node, slot, digest, now_us):
                    node.slots.note_exact_lack(now_us)
                    continue
                holders = sorted(peer for peer, fences in self._answers.items() if fences[at].digest == digest)
                wanted.setdefault(holders[turn % len(holders)], []).append((slot, digest))
            elif may_be_held_beside_locks(answers, q):
                further.append(EntriesBesideLocks(node, slot))
        for holder, digests in wanted.items():
            for some in batched(digests, Fetch.slots_max):
                further.append(Fetch(node, holder, dict(some)))
        return further

    def _own_fence(self, slot: bytes) -> list[m.SlotFence]:
        """Return this node's fence if it lost its state. It is then one of the f faulty nodes among q fences."""
        shard = self.node.slots.shard(slot)
        return [m.SlotFence(b"", shard.exact_floor_us, 0)] if shard.number in self._instances.lost else []

    def _rule_out(self, slot: bytes, answers: list[m.SlotFence]) -> None:
        obsolete_us, refused_us = self._instances.ruled_out.get(slot, (0, 0))
        obsolete_us = max(obsolete_us, obsolete_until_us([*answers, *self._own_fence(slot)], self._f))
        refused_us = max(refused_us, refused_until_us(answers, self._f))
        if obsolete_us or refused_us:
            self._instances.ruled_out[slot] = obsolete_us, max(obsolete_us, refused_us)

    def _drop_if_obsolete(self, slot: bytes, answers: list[m.SlotFence], now_us: int) -> None:
        slots = self.node.slots
        instances = self._instances
        stored = slots.current[slot]
        if stored.time_us > max(obsolete_until_us(answers, self._f), instances.ended_us(slot, now_us)):
            if stored.time_us > refused_until_us(answers, self._f):
                return
            instances.note_split(slot, stored.digest)
            if instances.given_up.get(slot) != stored.digest:
                return  # A liar and a node that missed the entry would give the same answers.
        if is_live := instances.ended_at_us(stored.header) > now_us:
            slots.note_exact_lack(now_us)  # It lacks the deletion.
        is_due = instances.due_us(slot) < now_us and instances.has_caught_up(slot, now_us)
        keeps_all = slots.frozen or slots.shard(slot).recovering
        if is_due and not keeps_all:
            instances.forget(slot, now_us)
            slots.drop(slot)
            instances.settled_count += 1
            if is_live:
                slots.note_exact_repair(now_us)
