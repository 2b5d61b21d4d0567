"""Lets a full node fetch the keys that it lacks although clients use them (§8, rule 13).

store/misses.py finds these keys, and `MissedKeys` has the steps that make it safe to take them. This module sets the
pace, and says when a node that was away has its keys in use again.
"""

from collections import deque
from typing import Final

from quorumcache.core import messages as m
from quorumcache.core.model import Malformed, slot_parts
from quorumcache.core.node.node import Node
from quorumcache.core.node.upkeep.budget import Budget
from quorumcache.core.node.upkeep.entry_verdicts import EntryReport
from quorumcache.core.node.upkeep.missed_keys import MissedKeys
from quorumcache.core.node.upkeep.question import Question
from quorumcache.core.node.upkeep.received_entries import check_entry
from quorumcache.core.node.upkeep.recovery import settling_us

#: A node asks about this many keys a second, and about more while it is not ready.
KEYS_PER_S: Final = 64
HURRIED_KEYS_PER_S: Final = 512
#: Each eviction earns this part of a fetch. So fetches cannot keep each other going at a node that is too small.
FETCHES_PER_EVICTION: Final = 0.5
#: These times are multiples of op_time. After catching up, a node watches the use of keys for the first one. While it
#: finds more keys than it can fetch, it goes on for up to the second one.
LEARNING_TIMES: Final = 4
LEARNING_TIMES_MAX: Final = 48
#: A key that the peers lack too is not asked about again for up to this multiple of op_time.
RESTING_TIMES: Final = 12
_LOOKS_PER_OP_TIME: Final = 5


class UsedKeys:
    """Passes the misses of `node` on to `missed`, and asks about them after the wait. `AntiEntropy` calls `wake`."""

    def __init__(self, node: Node, missed: MissedKeys, now_us: int) -> None:
        self._node = node
        self._missed = missed
        self.deadline_us = now_us
        #: Counts keys, not bytes.
        self._pace = Budget(HURRIED_KEYS_PER_S, now_us)
        #: The end of each slot's wait, the earliest first.
        self._waiting: deque[tuple[int, bytes]] = deque()
        self._fetches_left = float(len(node.slots.memory.places))
        self._evicted_count = node.slots.evictor.evicted_count
        self._fetched_count = 0
        self._rests_end_us = self._busy_us = self._fetched_us = 0

    def is_learning(self, now_us: int) -> bool:
        """Return whether the node may still lack keys in use, because it was behind only lately."""
        configuration = self._node.configuration
        behind_us = self._node.slots.behind_us
        watched_us = max(behind_us + LEARNING_TIMES * configuration.op_time_us, self._busy_us)
        watched_us = min(watched_us, behind_us + LEARNING_TIMES_MAX * configuration.op_time_us)
        return bool(behind_us) and now_us < watched_us + settling_us(configuration) + configuration.op_time_us

    def wake(self, now_us: int) -> None:
        """Begin the wait for the most urgent misses, and ask about the keys whose wait has ended."""
        slots = self._node.slots
        self.deadline_us = now_us + self._node.configuration.op_time_us // _LOOKS_PER_OP_TIME
        if now_us >= self._rests_end_us:
            self._rests_end_us = now_us + RESTING_TIMES * self._node.configuration.op_time_us
            slots.misses.end_rests()
        self._count_fetches(now_us)
        self._begin_waits(now_us)
        while self._waiting and self._waiting[0][0] <= now_us:
            self._missed.ask_about(self._waiting.popleft()[1])

    def _count_fetches(self, now_us: int) -> None:
        slots = self._node.slots
        fetched_count = self._missed.recovered_count
        earned = (slots.evictor.evicted_count - self._evicted_count) * FETCHES_PER_EVICTION
        if spent := fetched_count - self._fetched_count:
            self._fetched_us = now_us
        most = len(slots.memory.places) + 1
        self._fetches_left = most if self.is_learning(now_us) else min(most, self._fetches_left + earned - spent)
        self._evicted_count = slots.evictor.evicted_count
        self._fetched_count = fetched_count

    def _begin_waits(self, now_us: int) -> None:
        configuration = self._node.configuration
        is_hurried = self.is_learning(now_us)
        self._pace.refill(now_us)
        for slot in filter(self._is_lacking, self._node.slots.misses.take()):
            if self._pace.left_bytes <= 0 or self._fetches_left <= 0:
                has_found_keys = now_us < self._fetched_us + configuration.op_time_us
                if is_hurried and has_found_keys:
                    self._busy_us = now_us
                return
            if self._missed.note_used(slot, now_us):
                self._pace.left_bytes -= 1 if is_hurried else HURRIED_KEYS_PER_S / KEYS_PER_S
                self._waiting.append((now_us + settling_us(configuration), slot))

    def _is_lacking(self, slot: bytes) -> bool:
        """Return whether `slot` names an absent key of this node that no recovery will bring."""
        node = self._node
        if slot in node.slots.current:
            return False
        try:
            slot_parts(slot)
        except Malformed:
            return False  # Plain reads do not check their slots.
        is_served = node.index in node.configuration.group_of(slot).members
        return is_served and not (node.slots.shard(slot).recovering or node.configuration.is_primary(slot))


class Refetch(Question):
    """Asks the group for absent keys in use. Each answer counts as a report on one slot."""

    topic = "used"
    #: The budget counts answers only when they arrive, and values may be large.
    open_max = 4

    def __init__(self, missed: MissedKeys, slots: list[bytes]) -> None:
        super().__init__(missed.node, slots)
        self._missed = missed
        self._reports = {slot: list[EntryReport]() for slot in slots}

    @property
    def patience_us(self) -> int:
        return super().patience_us // 2  # The key's next use causes another question.

    def take(self, peer: int, reply: m.Reply, now_us: int) -> None:
        for slot, answer in self.full_answers(reply).items():
            report = EntryReport({})
            report.note_floors(answer.floor_us)
            if answer.entry is not None:
                header = check_entry(self.node, answer.entry)
                if header.slot != slot:
                    raise Malformed("an entry of another slot")
                report.entries[slot] = header, answer.entry
            self._reports[slot].append(report)

    def conclude(self, now_us: int) -> list[Question]:
        for slot, reports in self._reports.items():
            if sum(not report.entries for report in reports) > self.node.configuration.f:
                self.node.slots.misses.rest(slot)
            self._missed.take_used(slot, reports, now_us)
        return []
