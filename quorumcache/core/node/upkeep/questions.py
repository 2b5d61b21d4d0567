"""Asks a node's group about the slots in `node.suspects`, and keeps the one table of open questions (§8, rule 9).

| topic | question | result |
|---|---|---|
| leftover | `Leftovers` | the node gives up a key that f+1 peers have dropped |
| orphan | `Adoption` | it takes an entry that enough peers hold |
| dispute | `Disputes`, then `Fetch` or `EntriesBesideLocks` | it drops an obsolete exact entry, or takes a missed one |
| used | `Refetch` | it takes a key in use that it lacks |
| end | `PromisedEnds` | it takes a deletion or an expiring base whose commit it has missed |
| lock | `OrphanedLock` | it takes a lock that enough peers hold |
"""

from collections import Counter, deque
from typing import Final

from quorumcache.core import messages as m
from quorumcache.core.model import Malformed
from quorumcache.core.node.node import Node
from quorumcache.core.node.store.suspects import SUSPECT_BYTES, Topic
from quorumcache.core.node.upkeep.adoption import Adoption
from quorumcache.core.node.upkeep.budget import Budget
from quorumcache.core.node.upkeep.exact.disputes import Disputes
from quorumcache.core.node.upkeep.exact.orphaned_locks import OrphanedLock
from quorumcache.core.node.upkeep.leftovers import Leftovers
from quorumcache.core.node.upkeep.missed_keys import MissedKeys
from quorumcache.core.node.upkeep.promised_ends import PromisedEnds
from quorumcache.core.node.upkeep.question import Question
from quorumcache.core.node.upkeep.received_entries import work_of
from quorumcache.core.node.upkeep.used_keys import Refetch

#: The most large questions in one op_time. The slots of further ones are found again later.
LARGE_QUESTIONS_MAX: Final = 4
_FIRST_QUESTIONS: Final = (Leftovers, Adoption, Disputes, Refetch, PromisedEnds, OrphanedLock)


class Questions:
    """The driver sends `outbox`, passes replies to `receive`, and calls `wake` after each, and while slots wait."""

    def __init__(self, node: Node, budget: Budget, *, first_id: int, missed: MissedKeys | None = None) -> None:
        self.node = node
        self._missed = missed
        self.outbox: list[tuple[tuple[int, ...], m.Request]] = []
        #: How many answers were invalid. They count for nothing.
        self.useless_count = 0
        self._budget = budget
        self._next_id = first_id
        #: Request id -> the question, and when it ends.
        self._open: dict[int, tuple[Question, int]] = {}
        self._open_counts = Counter[Topic]()
        #: Questions that follow from earlier ones. They go before new ones, which bounds their number.
        self._further = {kind.topic: deque[Question]() for kind in _FIRST_QUESTIONS}
        self._large_ends_us: list[int] = []

    @property
    def is_urgent(self) -> bool:
        """Whether clients may wait for an open question."""
        return any(question.is_urgent for question, _ in self._open.values())

    def is_wanted(self, request_id: int) -> bool:
        """Return whether the question of a request has not ended."""
        return request_id in self._open

    def wake(self, now_us: int) -> None:
        """End the questions that are answered or late, and send further ones."""
        for request_id, (question, end_us) in list(self._open.items()):
            if end_us <= now_us or question.may_end:
                self._conclude(request_id, now_us)
        self._budget.refill(now_us)
        self._large_ends_us = [end_us for end_us in self._large_ends_us if now_us < end_us]
        for kind in _FIRST_QUESTIONS:
            while self._open_counts[kind.topic] < kind.open_max and (kind.is_urgent or self._budget.left_bytes > 0):
                if further := self._further[kind.topic]:
                    self._ask(further.popleft(), now_us)
                elif slots := self.node.suspects.take(kind.topic, kind.slots_max):
                    self._ask(self._first_question(kind, slots), now_us)
                else:
                    break

    def receive(self, peer: int, reply: m.Reply, now_us: int) -> None:
        """Take a peer's first answer to a question, if it comes in time."""
        question, end_us = self._open.get(reply.id, (None, 0))
        if question is None or peer not in question.silent:
            return
        question.silent.remove(peer)
        self._spend(question, sum(work_of(x.entry) for x in question.full_answers(reply).values() if x.entry))
        try:
            if now_us < end_us:
                question.take(peer, reply, now_us)
        except Malformed:
            self.useless_count += 1

    def _first_question(self, kind: type[Question], slots: list[bytes]) -> Question:
        if kind is not Refetch:
            return kind(self.node, slots)
        assert self._missed is not None, "only `MissedKeys` adds slots of this topic"
        return Refetch(self._missed, slots)

    def _ask(self, question: Question, now_us: int) -> None:
        end_us = now_us + question.patience_us
        if question.is_large:
            if len(self._large_ends_us) >= LARGE_QUESTIONS_MAX:
                self._release(question, [])
                return
            self._large_ends_us.append(end_us)
        self._next_id += 1
        request = question.begin(self._next_id)
        self._open[request.id] = question, end_us
        self._open_counts[question.topic] += 1
        # One item for each peer, because the driver leaves out a peer whose protocol is too old.
        self.outbox += [((peer,), request) for peer in question.silent]
        self._spend(question, len(question.silent) * sum(len(slot) + SUSPECT_BYTES for slot in question.slots))

    def _spend(self, question: Question, cost_bytes: int) -> None:
        if not question.is_urgent:
            self._budget.left_bytes -= cost_bytes

    def _conclude(self, request_id: int, now_us: int) -> None:
        question, _ = self._open.pop(request_id)
        self._open_counts[question.topic] -= 1
        further = question.conclude(now_us)
        self._further[question.topic] += further
        self._release(question, further)

    def _release(self, question: Question, further: list[Question]) -> None:
        """Take the slots of `question` out of the queue, except those that `further` questions are about."""
        ended = set(question.slots).difference(*(each.slots for each in further))
        for slot in ended:
            self.node.suspects.end(question.topic, slot)
        if question.topic == "dispute":
            self.node.slots.instances.untouched -= ended
