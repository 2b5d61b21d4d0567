"""Gives up keys that too many other nodes have dropped (§8, rule 11).

A node keeps such a *leftover* if it missed a deletion, or if its peers evicted the key. No read finds the key, and it
keeps writers from beginning a new generation. Only the evidence of peers ends it, never a timeout.
"""

from typing import Final

from quorumcache.core import messages as m
from quorumcache.core.model import DELETE, KIND_AT, Entry
from quorumcache.core.node.handlers import commit
from quorumcache.core.node.handlers.reports import latest_at, time_at
from quorumcache.core.node.node import Node
from quorumcache.core.node.upkeep.question import Question
from quorumcache.core.node.upkeep.received_entries import as_stored, check_entry

#: A question ends after this many grace times, because writers of its keys wait for the result.
_GRACE_TIMES: Final = 3


def is_dropped(floors_us: list[int], begun_us: int, latest_us: int, f: int, *, has_evicted: bool) -> bool:
    """Return whether f+1 peers have dropped a key. `floors_us` are the floors of the peers that lack it.

    A node that `has_evicted` since the key began may evict it anyway, so it needs only one peer.
    """
    if has_evicted:
        return max(floors_us) >= begun_us
    # A floor may pass the generation of a failed creation before writers begin to use it.
    return sum(floor_us >= latest_us for floor_us in floors_us) > f


class Leftovers(Question):
    """Asks the group whether it has dropped keys that this node holds."""

    topic = "leftover"
    is_urgent = True

    def __init__(self, node: Node, slots: list[bytes]) -> None:
        super().__init__(node, slots)
        self._floors_us = {slot: list[int]() for slot in slots}

    @property
    def patience_us(self) -> int:
        return _GRACE_TIMES * self.node.configuration.grace_us

    def take(self, peer: int, reply: m.Reply, now_us: int) -> None:
        unknown_us = self.node.configuration.first_floor_us(reply.clock_us)
        for slot, answer in self.full_answers(reply).items():
            if answer.entry is None and answer.floor_us < unknown_us:
                self._floors_us[slot].append(answer.floor_us)
                if slot in self.node.slots.current and self._is_dropped(slot, self._floors_us[slot]):
                    self.node.slots.reaper.give_up(slot)
            elif answer.entry is not None and answer.entry.header[KIND_AT : KIND_AT + 1] == bytes([DELETE]):
                self._take_deletion(slot, answer.entry, now_us)

    def _take_deletion(self, slot: bytes, entry: Entry, now_us: int) -> None:
        """Store the tombstone of a peer that has not reaped it yet. That peer's answer is no evidence otherwise."""
        header = check_entry(self.node, entry)
        if header.slot == slot and slot in self.node.slots.current:
            commit.offer(self.node, header, as_stored(self.node, header, entry), now_us)

    def _is_dropped(self, slot: bytes, floors_us: list[int]) -> bool:
        slots = self.node.slots
        f = self.node.configuration.f
        begun_us = time_at(slots, slot)
        latest_us = latest_at(slots, slot)
        return is_dropped(
            floors_us, begun_us, latest_us, f, has_evicted=slots.evictor.has_evicted_since(slot, begun_us)
        )
