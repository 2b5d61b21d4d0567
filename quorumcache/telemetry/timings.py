"""Histograms of how long operations take, and the log of slow operations.

The histograms of prometheus-client take locks, and cannot count a whole batch in one call. So the hot path counts here.
"""

import logging
import math
import time
from bisect import bisect_left
from collections import defaultdict
from dataclasses import dataclass, field
from itertools import accumulate
from typing import ClassVar, Final

#: The upper bounds of the buckets. One more bucket takes all longer durations.
BOUNDS_S: Final = (0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0)
SLOW_MS_DEFAULT: Final = 250
#: The shortest time between two lines about slow operations of the same name.
_SLOW_LINE_S_MIN: Final = 1.0

_log: Final = logging.getLogger("quorumcache.slow")


@dataclass(slots=True)
class Histogram:
    """The number of durations in each bucket, and their sum."""

    counts: list[int] = field(default_factory=lambda: [0] * (len(BOUNDS_S) + 1))
    sum_s: float = 0.0

    def plus(self, other: Histogram, times: int = 1) -> Histogram:
        """Return a histogram with the durations of both. With `times` -1, take those of `other` away."""
        counts = [own + times * more for own, more in zip(self.counts, other.counts, strict=True)]
        return Histogram(counts, self.sum_s + times * other.sum_s)

    def bound_s(self, share: float) -> float:
        """Return the lowest bound that `share` of the durations do not exceed. The last bucket's bound is infinite."""
        totals = list(accumulate(self.counts))
        return (*BOUNDS_S, math.inf)[bisect_left(totals, share * totals[-1])]


class Timings:
    """One histogram for each operation. The names must come from a fixed set, and never from a peer."""

    #: Operations of this process that take longer are logged.
    slow_s: ClassVar[float] = SLOW_MS_DEFAULT / 1000

    def __init__(self) -> None:
        self.histograms: defaultdict[str, Histogram] = defaultdict(Histogram)
        self._next_line_s: dict[str, float] = {}

    def add(self, operation: str, took_s: float, count: int = 1, namespace: str = "") -> None:
        """Count `count` operations that each took `took_s`. `namespace` is only for the log."""
        histogram = self.histograms[operation]
        histogram.counts[bisect_left(BOUNDS_S, took_s)] += count
        histogram.sum_s += took_s * count
        if took_s > self.slow_s:
            self._log_slow(operation, took_s, namespace)

    def _log_slow(self, operation: str, took_s: float, namespace: str) -> None:
        now_s = time.monotonic()
        if now_s < self._next_line_s.get(operation, 0):
            return
        self._next_line_s[operation] = now_s + _SLOW_LINE_S_MIN
        fields = {"event": "slow_operation", "operation": operation, "duration_ms": round(took_s * 1000)}
        if namespace:
            fields["namespace"] = namespace
        place = f" in namespace {namespace}" if namespace else ""
        # At a higher level, Python would print this in programs that have not set up logging.
        _log.info("slow operation: %s%s took %d ms", operation, place, fields["duration_ms"], extra=fields)
