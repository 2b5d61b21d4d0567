"""Notices calls to the disk that do not return. Any thread may use this."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

#: The disk counts as *stalled* while a read, write or sync has taken longer than this.
CALL_S_MAX: Final = 3.0
#: The same for a move of the log into the database, which may write many megabytes.
CHECKPOINT_S_MAX: Final = 30.0


class Stalls:
    """The calls to one disk that are running."""

    def __init__(self) -> None:
        #: When each began, and how long it may take.
        self._running: dict[object, tuple[float, float]] = {}

    @property
    def stalled_s(self) -> float:
        """How long the oldest overdue call has taken so far, or 0 if there is none."""
        now_s, running = time.monotonic(), self._running.copy().values()
        return max((now_s - began_s for began_s, most_s in running if now_s - began_s > most_s), default=0)

    @contextmanager
    def timed(self, most_s: float | None = None) -> Iterator[None]:
        """Count the block as one call, which may take `most_s` or `CALL_S_MAX`."""
        self._running[call := object()] = time.monotonic(), most_s or CALL_S_MAX
        try:
            yield
        finally:
            del self._running[call]
