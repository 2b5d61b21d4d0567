"""Percentiles that exist only if there are enough samples. The 99th percentile of 60 samples is only the slowest."""

import math
from collections.abc import Sequence
from typing import Final

from sim.protocol.settings import BadSetting

#: A percentile needs this many samples on each of its sides.
SAMPLES_BEYOND_MIN: Final = 5


def samples_needed(share: float) -> int:
    """Return how many samples a percentile needs: 10 for the `share` 0.5, 50 for 0.9, and 500 for 0.99."""
    if not 0 < share < 1:
        raise BadSetting(f"the quantile {share} is not allowed; it must be above 0 and below 1, such as 0.99")
    return math.ceil(round(SAMPLES_BEYOND_MIN / min(share, 1 - share), 6))


def percentile(ordered: Sequence[float], share: float) -> float:
    """Return the sample that `share` of the sorted samples lie below, or NaN if there are too few samples."""
    if len(ordered) < samples_needed(share):
        return math.nan
    return ordered[int(round(share * len(ordered), 6))]
