"""Counts a client's operations. Its metrics and the dashboard show the counts.

All counts are exact. Timing every operation would cost too much, so one random operation of each batch is timed, and
stands for that batch.
"""

import copy
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from random import Random
from typing import Final, NamedTuple
from weakref import WeakMethod

from quorumcache.core.client import outcome as o
from quorumcache.core.client.failures import CALLER_LEFT
from quorumcache.driver.runtime.process import this_process
from quorumcache.driver.runtime.tokens import Probe
from quorumcache.telemetry.timings import Timings

#: A worker's calls carry its `CallCounts` to its agent after this time.
REPORT_US_MIN: Final = 100_000
#: A worker reports at once if its agent lacks more than this share of its keys, because `os._exit` gives no warning.
UNREPORTED_SHARE_MAX: Final = 0.02

_OUTCOME_WORDS: Final[dict[type, str]] = {
    o.Found: "found",
    o.Missed: "missed",
    o.Confirmed: "confirmed",
    o.Written: "written",
    o.Decided: "written",
    o.Unchanged: "unchanged",
    o.Versions: "found",
    o.Committed: "written",
    o.Conflict: "conflict",
    o.Listed: "listed",
}


class Served(NamedTuple):
    """The totals of the commands that a Redis gateway has served."""

    hits_count: int
    misses_count: int
    calls: dict[str, int]
    timings: Timings


class CallCounts:
    """The counts by namespace that only a program's calls can give. An agent has the sums of its workers.

    Each key whose value a program asks for counts once. It is a hit if the cache gives a value, and otherwise a miss.
    """

    def __init__(self) -> None:
        self.hits: defaultdict[str, int] = defaultdict(int)
        self.misses: defaultdict[str, int] = defaultdict(int)
        #: The calls that failed at once during an outage, and began no operation.
        self.unsent: defaultdict[str, int] = defaultdict(int)
        self.tables = self.hits, self.misses, self.unsent
        self._reported = [Counter[str]() for _ in self.tables]
        self._report_us = 0
        self._keys_left = 0
        self._process = this_process()
        self._senders: list[WeakMethod[Callable[[], None]]] = []

    @property
    def totals(self) -> dict[str, int]:
        """The hits and the misses of all namespaces."""
        self._follow_fork()
        return {"hits": sum(self.hits.values()), "misses": sum(self.misses.values())}

    def add(self, namespace: str, hits_count: int, keys_count: int) -> None:
        """Count the keys of one call. Any thread may do that."""
        self.hits[namespace] += hits_count
        self.misses[namespace] += keys_count - hits_count
        self._keys_left -= keys_count
        if self._keys_left < 0:
            self.report()

    def send_by(self, sender: Callable[[], None], *, is_preferred: bool = False) -> None:
        """Let `report` call this bound method, from any thread of this process."""
        self._follow_fork()
        others = [each for each in self._senders if each() is not None]
        self._senders = [WeakMethod(sender), *others] if is_preferred else [*others, WeakMethod(sender)]

    def report(self) -> None:
        """Make a report due, and ask the senders until one has taken it."""
        self._keys_left = int(sum(self.totals.values()) * UNREPORTED_SHARE_MAX)
        self._report_us = 0
        for reference in self._senders:
            if not self._report_us and (sender := reference()) is not None:
                sender()

    def take_increases(self, now_us: int, *, is_last: bool = False) -> list[Counter[str]]:
        """Return how each of `tables` has grown since the last report, or an empty list if no report is due."""
        self._follow_fork()
        if now_us < self._report_us and not is_last:
            return []
        self._report_us = now_us + REPORT_US_MIN
        present = [Counter(table.copy()) for table in self.tables]
        before, self._reported = self._reported, present  # In one step, because two threads may report.
        increases = [now - then for now, then in zip(present, before, strict=True)]
        return increases if any(increases) else []

    def _follow_fork(self) -> None:
        if self._process != this_process():  # A fork has copied the parent's counts.
            self._process, self._reported = this_process(), [Counter() for _ in self.tables]
            self._keys_left = 0
            self._senders = []
            for table in self.tables:
                table.clear()


class Statistics:
    """The totals of one engine since it began. `now_us` is its monotonic clock."""

    def __init__(self, now_us: Callable[[], int]) -> None:
        #: The time from sending an operation to its outcome, by "read", "write", "compare_and_set" and "commit".
        self.timings = Timings()
        #: The operations that have begun in each namespace. The engine's handlers count them.
        self.namespaces: defaultdict[bytes, int] = defaultdict(int)
        #: Set by a Redis gateway that uses the engine.
        self.served: Callable[[], Served] | None = None
        #: The calls that were refused because of overload. They began no operation.
        self.refused_count = 0
        self.calls = CallCounts()
        self.process = this_process()
        self._now_us = now_us
        self._random = Random().random  # A separate generator, because the application may have seeded the global one.
        self._types: defaultdict[type, int] = defaultdict(int)
        self._failures = dict.fromkeys((o.UNAVAILABLE, o.UNKNOWN, o.NO_PERMISSION, o.MISMATCH), 0)
        #: Token -> operation, slot, how many operations it stands for, and the time when it was sent.
        self._timed: dict[object, tuple[str, bytes, int, int]] = {}

    def beside(self) -> Statistics:
        """Return the statistics for an engine in another thread. They add to the totals of these."""
        other = copy.copy(self)
        other._timed = {}
        return other

    @property
    def outcomes(self) -> dict[str, int]:
        """The number of operations by outcome, such as "found" or "unavailable"."""
        counts = dict.fromkeys(_OUTCOME_WORDS.values(), 0)
        for kind, word in _OUTCOME_WORDS.items():
            counts[word] += self._types.get(kind, 0)
        unavailable_count = self._failures[o.UNAVAILABLE] + sum(self.calls.unsent.values())
        return counts | self._failures | {o.UNAVAILABLE: unavailable_count}

    def sending(self, operation: str, count: int, queued_at: Callable[[int], tuple[bytes, Sequence[object]]]) -> int:
        """Start to time one of `count` queued operations. Return the time.

        `queued_at(index)` returns a slot, and the tokens of the calls that share one operation on it.
        """
        now_us = self._now_us()
        slot, tokens = queued_at(int(self._random() * count))
        # Do not time operations that the core started by itself, because their outcomes never reach `ended`.
        if tokens and hasattr(tokens[0], "set_result") and type(tokens[0]) is not Probe:
            self._timed[tokens[0]] = (operation, slot, count * len(tokens), now_us)
        return now_us

    def count(self, slot: bytes) -> None:
        """Count an operation in the namespace of `slot`."""
        self.namespaces[slot[1 : 1 + slot[0]]] += 1

    def begins(self, operation: str, slot: bytes, token: object) -> None:
        """Start to time an operation that is in no batch. `slot` is one of its slots."""
        self._timed[token] = (operation, slot, 1, self._now_us())

    def ended(self, done: Sequence[tuple[object, o.Outcome]]) -> None:
        """Count operations that ended: pairs of token and outcome."""
        timed = self._timed
        found = o.Found
        found_count = 0
        for token, outcome in done:
            if type(token) is Probe:
                continue
            if type(outcome) is found:  # Hits are the fastest operations, so counting them must cost least.
                found_count += 1
            elif type(outcome) is o.Failed:
                is_failure = CALLER_LEFT not in outcome.detail
                self._failures[outcome.kind] = self._failures.get(outcome.kind, 0) + is_failure
            else:
                self._types[type(outcome)] += outcome.count if type(outcome) is o.Confirmed else 1
            if timed and token in timed:
                operation, slot, count, sent_us = timed.pop(token)
                namespace = slot[1 : 1 + slot[0]].decode()  # Faster than `slot_parts`, which validates the slot.
                self.timings.add(operation, (self._now_us() - sent_us) / 1e6, count, namespace)
        self._types[found] += found_count
