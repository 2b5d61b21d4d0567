"""Asks a node's peers what they hold in single slots. Subclasses draw the conclusions."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import Final, Generic, NamedTuple, TypeVar

from quorumcache.core import messages as m
from quorumcache.core.node.node import Node
from quorumcache.core.node.store.suspects import Suspects

QUESTIONS_MAX: Final = 64

T = TypeVar("T")


class _Question(NamedTuple, Generic[T]):
    slots: list[bytes]
    silent: list[int]
    #: For each slot, the notes of `_take` about the answers so far.
    notes: list[list[T]]
    end_us: int


class Questions(ABC, Generic[T]):
    """Asks about the slots in `suspects`, and waits `patience_us` for answers. The driver sends `outbox`."""

    def __init__(self, node: Node, suspects: Suspects, first_id: int, patience_us: int) -> None:
        self.node = node
        self.suspects = suspects
        self.outbox: list[tuple[tuple[int, ...], m.Request]] = []
        self._next_id = first_id
        self._patience_us = patience_us
        self._questions: dict[int, _Question[T]] = {}

    def wake(self, now_us: int) -> None:
        """End the questions that are answered or late, and send further ones."""
        configuration, suspects = self.node.configuration, self.suspects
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
            self._questions[self._next_id] = _Question(slots, peers, [[] for _ in slots], now_us + self._patience_us)
            self.outbox.append((tuple(peers), m.ReadFull(self._next_id, configuration.digest, slots)))

    def receive(self, peer: int, reply: m.Reply, now_us: int) -> None:
        """Take a peer's first answer to a question."""
        question = self._questions.get(reply.id)
        if question is None or peer not in question.silent:
            return
        question.silent.remove(peer)
        answers = reply.answers if isinstance(reply, m.ReadFullReply) else []
        for slot, answer, notes in zip(question.slots, answers, question.notes, strict=False):
            self._take(slot, answer, notes, reply.clock_us, now_us)

    @abstractmethod
    def _take(self, slot: bytes, answer: m.FullAnswer, notes: list[T], clock_us: int, now_us: int) -> None:
        """Add one peer's `answer` to `notes`, and act if they are enough. `clock_us` is the peer's clock."""
