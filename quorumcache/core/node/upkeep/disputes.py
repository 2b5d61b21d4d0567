"""Settles exact slots that are empty at some nodes, whose floors are above the entry of others (§17).

The entry may be obsolete, or the empty nodes may have missed it. One peer cannot tell which, so the node asks its whole
group. Depending on the answers, it drops its entry, takes the others' entry below its floor, or ends its doubt.
node/fences.py has the peers' side.
"""

from __future__ import annotations

from collections.abc import Callable

from quorumcache.core import messages as m
from quorumcache.core.model import Header
from quorumcache.core.node import exact
from quorumcache.core.node.fences import reached_by
from quorumcache.core.node.node import Node
from quorumcache.core.node.store.held import Held
from quorumcache.core.node.store.instances import Instances
from quorumcache.core.node.upkeep.missed_entries import MissedEntries


class Disputes(MissedEntries):
    """Asks about exact slots at once, because a peer with a lock does not answer with a digest."""

    def __init__(
        self,
        node: Node,
        instances: Instances,
        new_id: Callable[[], int],
        send: Callable[[int, m.Request], None],
        *,
        sources: int,
    ) -> None:
        super().__init__(node, instances.untouched, new_id, send, sources=sources)
        self._instances = instances

    def add(self, slot: bytes, source: int) -> bool:
        """Ask the group about `slot`. Return False if too many slots of the node `source` are waiting."""
        if slot not in self._known:
            if not self._reserve(slot, source):
                return False
            self._queue(slot, source)
        return True

    def _question(self, slots: list[bytes]) -> m.Request:
        self._untouched.update(slot for slot in slots if slot not in self._node.slots.current)
        return m.Fences(self._new_id(), self._node.configuration.digest, [], slots)

    def _answers_in(self, reply: m.Reply) -> list[m.SlotFence]:
        return reply.slots if isinstance(reply, m.FencesReply) else []

    def _settle(self, slot: bytes, answers: list[m.SlotFence], now_us: int) -> bool:
        if slot in self._instances.doubtful:
            self._rule_out(slot, answers)
        elif slot in self._node.slots.current:
            self._drop_if_obsolete(slot, answers, now_us)
        else:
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

    def _rule_out(self, slot: bytes, answers: list[m.SlotFence]) -> None:
        obsolete_us, refused_us = self._instances.ruled_out.get(slot, (0, 0))
        obsolete_us = max(obsolete_us, self._obsolete_us(answers))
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
        shard, isolation = slots.shard(slot), instances.isolation
        # Forgetting raises the floor, so a node that was away first fetches the entries that it has missed.
        compared_count = instances.comparisons.count_since(shard.number, isolation.returned_us)
        if isolation.keeps_all(now_us) and compared_count < self._node.configuration.q - 1:
            return
        if instances.due_us(slot) < now_us and not (slots.frozen or shard.recovering):
            instances.forget(slot, now_us)
            slots.drop(slot)
            self.settled_count += 1
