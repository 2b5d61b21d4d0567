"""Notices calls to the disk that do not return, and syncs that are slow. Any thread may use this."""

import statistics
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

#: The disk counts as *stalled* while a read, write or sync has taken longer than this.
CALL_S_MAX: Final = 3.0
#: The same for a move of the log into the database, which may write many megabytes.
CHECKPOINT_S_MAX: Final = 30.0
#: The disk is *slow* if most of its recent syncs take this long. A write may wait for four, and has 5 s by default.
SLOW_SYNC_S: Final = 1.0
#: The recent syncs are the last five, unless they are older than this.
RECENT_S: Final = 60.0


class Stalls:
    """The calls to one disk that are running."""

    def __init__(self) -> None:
        #: When each began, and how long it may take.
        self._running: dict[object, tuple[float, float]] = {}
        #: When each of the last syncs ended, and how long it took.
        self._syncs = deque([(0.0, 0.0)] * 5, maxlen=5)

    @property
    def slow_s(self) -> float:
        """The median time of the recent syncs if the disk is slow, or else 0."""
        since_s = time.monotonic() - RECENT_S
        usual_s = statistics.median(took_s if end_s > since_s else 0 for end_s, took_s in self._syncs.copy())
        return usual_s if usual_s >= SLOW_SYNC_S else 0

    def note_sync(self, began_s: float) -> None:
        """Count a sync that has just ended."""
        self._syncs.append((now_s := time.monotonic(), now_s - began_s))

    @property
    def stalled_s(self) -> float:
        """How long the oldest overdue call has taken so far, or 0 if there is none."""
        now_s = time.monotonic()
        running = self._running.copy().values()
        return max((now_s - began_s for began_s, most_s in running if now_s - began_s > most_s), default=0)

    @contextmanager
    def timed(self, most_s: float | None = None) -> Iterator[None]:
        """Count the block as one call, which may take `most_s` or `CALL_S_MAX`."""
        self._running[call := object()] = time.monotonic(), most_s or CALL_S_MAX
        try:
            yield
        finally:
            del self._running[call]
