"""The client's own clock."""

import time
from typing import Final

#: A clock that runs while the machine sleeps. `time.monotonic` stops then, on Linux and macOS.
_CLOCK: Final = getattr(time, "CLOCK_BOOTTIME", getattr(time, "CLOCK_MONOTONIC", None))


def now_us() -> int:
    """Return the monotonic time in microseconds, including the time that the machine slept.

    Locks, near caches and the time limit for replies (protocol section 1) have to run out during sleep too.
    """
    return (time.monotonic_ns() if _CLOCK is None else time.clock_gettime_ns(_CLOCK)) // 1000
