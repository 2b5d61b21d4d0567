"""Gives up keys that too many other nodes have dropped (§8, rule 11).

A node keeps such a *leftover* if it missed a deletion, or if its peers evicted the key. No read finds the key, and it
keeps writers from beginning a new generation. Only the evidence of peers ends it, never a timeout.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from quorumcache.core import messages as m
from quorumcache.core.node.node import Node
from quorumcache.core.node.reports import time_at

QUESTIONS_MAX: Final = 64
#: A question ends after this many grace times, because writers of its keys wait for the result.
_GRACE_TIMES: Final = 3


class _Question(NamedTuple):
    slots: list[bytes]
    silent: list[int]
    #: For each slot, the floors of the peers that lack it and are not recovering.
    floors_us: list[list[int]]
    end_us: int


class Leftovers:
    """Asks the group about the keys in `node.suspects`. The driver sends the requests in `outbox`."""

    def __init__(self, node: Node, *, first_id: int) -> None:
        self.node = node
        self.outbox: list[tuple[tuple[int, ...], m.Request]] = []
        self._next_id = first_id
        self._questions: dict[int, _Question] = {}

    def wake(self, now_us: int) -> None:
        """End the questions that are answered or late, and send further ones."""
        configuration, suspects = self.node.configuration, self.node.suspects
        for request_id, question in list(self._questions.items()):
            if not question.silent or now_us >= question.end_us:
                suspects.asked.difference_update(self._questions.pop(request_id).slots)
        while suspects.waiting and len(self._questions) < QUESTIONS_MAX:
            group, slots = configuration.group_of(next(iter(suspects.waiting))), list[bytes]()
            for slot in suspects.waiting:
                if len(slots) == m.READ_FULL_SLOTS_MAX or configuration.group_of(slot) is not group:
                    break
                slots.append(slot)
            suspects.ask(slots)
            peers = [peer for peer in group.members if peer != self.node.index]
            self._next_id += 1
            end_us = now_us + _GRACE_TIMES * configuration.grace_us
            self._questions[self._next_id] = _Question(slots, peers, [[] for _ in slots], end_us)
            self.outbox.append((tuple(peers), m.ReadFull(self._next_id, configuration.digest, slots)))

    def receive(self, peer: int, reply: m.Reply, now_us: int) -> None:
        """Take a peer's answer, and give up each key against which there is enough evidence."""
        question = self._questions.get(reply.id)
        if question is None or peer not in question.silent:
            return
        question.silent.remove(peer)
        answers = reply.answers if isinstance(reply, m.ReadFullReply) else []
        for slot, answer, floors_us in zip(question.slots, answers, question.floors_us, strict=False):
            if answer.entry is None and answer.floor_us < self.node.configuration.first_floor_us(reply.clock_us):
                floors_us.append(answer.floor_us)
                if slot in self.node.slots.current and self._is_dropped(slot, floors_us):
                    self.node.slots.give_up(slot)

    def _is_dropped(self, slot: bytes, floors_us: list[int]) -> bool:
        """Return whether f+1 peers have dropped the key. A full node may evict anyway, so it needs only one."""
        slots = self.node.slots
        time_us = time_at(slots, slot)
        needed = 1 if slots.has_evicted_since(slot, time_us) else self.node.configuration.f + 1
        return sum(floor_us >= time_us for floor_us in floors_us) >= needed
