"""Checks that an overloaded cluster keeps doing useful work, and recovers when the load falls.

The checks see only the times and outcomes of calls, as a user would. Throughput must stay near the capacity, few calls
may end with an unknown outcome, and a refused write must have no effect. Each check returns the problem as text, or an
empty string.
"""

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median
from typing import Final, Literal

KEPT_SHARE_MIN: Final = 0.8
#: Batches grow with the load. So from this multiple of the capacity on, plain sets reach a multiple too.
HIGH_FACTOR: Final = 6
SETS_SHARE_MIN: Final = 3
UNKNOWN_SHARE_MAX: Final = 0.01
#: This long after a peak, all is normal.
RECOVERY_S: Final = 4.0
#: Normal calls take at most this many times as long as those that they are compared with.
_SLOWER_MAX: Final = 2


@dataclass
class Call:
    """One call. It is `refused` after `Unavailable`, and `unknown` after `OutcomeUnknown` or until it ends."""

    key: str
    began_s: float
    ended_s: float = math.inf
    outcome: Literal["done", "refused", "unknown"] = "unknown"
    error: str = ""

    @property
    def took_s(self) -> float:
        """The time that the caller waited."""
        return self.ended_s - self.began_s


def success_rate(calls: Sequence[Call], from_s: float, to_s: float) -> float:
    """Return how many of `calls` succeeded in each second between the two times."""
    return sum(call.outcome == "done" and from_s < call.ended_s <= to_s for call in calls) / (to_s - from_s)


def median_s(calls: Sequence[Call]) -> float:
    """Return the median duration of `calls`."""
    return median(call.took_s for call in calls)


def summary(calls: Sequence[Call]) -> str:
    """Return the number of `calls` with each outcome, and their median and longest duration."""
    groups = {each: [call for call in calls if call.outcome == each] for each in ("done", "refused", "unknown")}
    parts = [
        f"{len(group)} {outcome} in {median_s(group):.2f} s (up to {max(call.took_s for call in group):.2f})"
        for outcome, group in groups.items()
        if group
    ]
    return ", ".join(parts) or "no calls"


def too_few_successes(rate: float, capacity: float, share_min: float = KEPT_SHARE_MIN) -> str:
    """Return the problem if `rate` is below `share_min` of `capacity`. An empty string stands for no problem."""
    problem = f"{rate:.0f} calls a second succeed, which is below {share_min:g} times the capacity of {capacity:.0f}"
    return problem * (rate < share_min * capacity)


def too_many_unknown(calls: Sequence[Call]) -> str:
    """Return the problem if too many of `calls` have no known outcome."""
    unknown = [call for call in calls if call.outcome == "unknown"]
    if not unknown or len(unknown) < UNKNOWN_SHARE_MAX * len(calls):
        return ""
    return f"{len(unknown)} of {len(calls)} calls have an unknown outcome: {unknown[0].error}"


def not_normal(calls: Sequence[Call], usual_s: float = math.inf) -> str:
    """Return the problem if one of `calls` has failed, or if most took much longer than `usual_s`."""
    if failed := [call for call in calls if call.outcome != "done"]:
        return f"{len(failed)} of {len(calls)} calls fail, the first from {failed[0].began_s:.2f} s: {failed[0].error}"
    took_s = median_s(calls)
    return f"calls take {took_s:.2f} s, and usually {usual_s:.2f} s" * (took_s > _SLOWER_MAX * usual_s)


def wrong_effects(calls: Sequence[Call], effects: dict[str, int]) -> str:
    """Return the problem if a refused write counts, or a successful one does not. `effects` has the counts by key."""
    told = Counter((call.key, call.outcome) for call in calls)
    for key, count in effects.items():
        if not told[key, "done"] <= count <= told[key, "done"] + told[key, "unknown"]:
            own = [call for call in calls if call.key == key]
            return f"{key} shows {count} writes, after {summary(own)}. {max(call.error for call in own)}"
    return ""
