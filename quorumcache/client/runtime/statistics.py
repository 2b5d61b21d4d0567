"""Counts a client's operations, for its metrics and the dashboard.

Every outcome is counted. A clock reading for every operation would cost too much, so one random operation stands for
its whole batch in the durations and the namespaces.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from random import Random
from typing import Final

from quorumcache.core.client import outcome as o
from quorumcache.telemetry.timings import Timings

_OUTCOME_WORDS: Final[dict[type, str]] = {
    o.Found: "found",
    o.Missed: "missed",
    o.Written: "written",
    o.Decided: "written",
    o.Unchanged: "unchanged",
    o.Versions: "found",
    o.Committed: "written",
    o.Conflict: "conflict",
    o.Listed: "listed",
}


class Statistics:
    """The totals of one engine since it began. `now_us` is its monotonic clock."""

    def __init__(self, now_us: Callable[[], int]) -> None:
        #: The time from sending an operation to its outcome, by "read", "write", "compare_and_set" and "commit".
        self.timings = Timings()
        #: The estimated number of operations in each namespace.
        self.namespaces: defaultdict[str, int] = defaultdict(int)
        self._now_us = now_us
        self._random = Random().random  # The application may rely on the sequence of the global generator.
        self._types: defaultdict[type, int] = defaultdict(int)
        self._failures = dict.fromkeys((o.UNAVAILABLE, o.UNKNOWN, o.NO_PERMISSION, o.MISMATCH), 0)
        #: Token -> operation, slot, size of the batch, and the time when it was sent.
        self._timed: dict[object, tuple[str, bytes, int, int]] = {}

    @property
    def outcomes(self) -> dict[str, int]:
        """The number of operations by outcome, such as "found" or "unavailable"."""
        counts = dict.fromkeys(_OUTCOME_WORDS.values(), 0)
        for kind, word in _OUTCOME_WORDS.items():
            counts[word] += self._types.get(kind, 0)
        return counts | self._failures

    def sending(self, operation: str, count: int, queued_at: Callable[[int], tuple[bytes, Sequence[object]]]) -> int:
        """Start to time one of `count` queued operations, and return the time.

        `queued_at(index)` returns a slot, and the tokens of the calls that share one operation on it.
        """
        now_us = self._now_us()
        slot, tokens = queued_at(int(self._random() * count) if count > 1 else 0)
        if tokens and hasattr(tokens[0], "set_result"):  # The core's own tokens never come to `ended`.
            self._timed[tokens[0]] = (operation, slot, count * len(tokens), now_us)
        return now_us

    def begins(self, operation: str, slot: bytes, token: object) -> None:
        """Start to time an operation that is in no batch. `slot` is one of its slots."""
        self._timed[token] = (operation, slot, 1, self._now_us())

    def ended(self, done: Sequence[tuple[object, o.Outcome]]) -> None:
        """Count operations that ended: pairs of token and outcome."""
        types, timed, failed = self._types, self._timed, o.Failed
        failed_before = types[failed]
        for token, outcome in done:
            types[type(outcome)] += 1
            if token in timed:
                operation, slot, count, sent_us = timed.pop(token)
                namespace = slot[1 : 1 + slot[0]].decode()  # `slot_parts` would check the slot again.
                self.namespaces[namespace] += count
                self.timings.add(operation, (self._now_us() - sent_us) / 1e6, count, namespace)
        if types[failed] > failed_before:
            for _, outcome in done:
                if isinstance(outcome, o.Failed):
                    self._failures[outcome.kind] = self._failures.get(outcome.kind, 0) + 1
