"""Exponential backoff with jitter."""

import random


def backoff_s(attempt: int, least_s: float, most_s: float) -> float:
    """Return the seconds to wait after `attempt`, counted from 1.

    The limit doubles from `least_s` to `most_s`. The wait is random in the upper half, to spread the clients' retries.
    """
    return min(most_s, least_s * 2.0 ** min(attempt - 1, 30)) * (0.5 + random.random() / 2)
