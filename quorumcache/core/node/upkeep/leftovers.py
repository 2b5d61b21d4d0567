"""Gives up keys that too many other nodes have dropped (§8, rule 11).

A node keeps such a *leftover* if it missed a deletion, or if its peers evicted the key. No read finds the key, and it
keeps writers from beginning a new generation. Only the evidence of peers ends it, never a timeout.
"""

from __future__ import annotations

from typing import Final

from quorumcache.core import messages as m
from quorumcache.core.node.node import Node
from quorumcache.core.node.reports import latest_at, time_at
from quorumcache.core.node.upkeep.questions import Questions

#: A question ends after this many grace times, because writers of its keys wait for the result.
_GRACE_TIMES: Final = 3


class Leftovers(Questions[int]):
    """Asks the group about the keys in `node.suspects`. Its notes are the floors of the peers that lack a key."""

    def __init__(self, node: Node, *, first_id: int) -> None:
        super().__init__(node, node.suspects, first_id, _GRACE_TIMES * node.configuration.grace_us)

    def _take(self, slot: bytes, answer: m.FullAnswer, notes: list[int], clock_us: int, now_us: int) -> None:
        if answer.entry is None and answer.floor_us < self.node.configuration.first_floor_us(clock_us):
            notes.append(answer.floor_us)
            if slot in self.node.slots.current and self._is_dropped(slot, notes):
                self.node.slots.give_up(slot)

    def _is_dropped(self, slot: bytes, floors_us: list[int]) -> bool:
        """Return whether f+1 peers have dropped the key. A full node may evict anyway, so it needs only one."""
        slots = self.node.slots
        time_us = time_at(slots, slot)
        if slots.has_evicted_since(slot, time_us):
            return max(floors_us) >= time_us
        # A floor may pass the generation of a failed creation before writers begin to use it.
        return sum(floor_us >= latest_at(slots, slot) for floor_us in floors_us) > self.node.configuration.f
