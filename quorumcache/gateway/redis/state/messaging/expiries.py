"""The expiry times of keys. Nodes do not report that a key has expired, so a gateway has to keep the times itself."""

from __future__ import annotations

import heapq
from typing import Final

EXPIRIES_MAX: Final = 1 << 19


class Expiries:
    """Keeps the times of up to `EXPIRIES_MAX` keys."""

    def __init__(self) -> None:
        self.times_us: dict[bytes, int] = {}
        #: The latest time that was not kept for lack of room, or 0.
        self.dropped_us = 0
        #: Pairs of a time and a key. A pair is outdated if `times_us` no longer agrees with it.
        self._heap: list[tuple[int, bytes]] = []

    def set(self, key: bytes, at_us: int) -> None:
        """Note when `key` expires; 0 for never."""
        self.times_us.pop(key, None)
        if len(self.times_us) >= EXPIRIES_MAX:
            self.dropped_us = max(self.dropped_us, at_us)
        elif at_us:
            self.times_us[key] = at_us
            heapq.heappush(self._heap, (at_us, key))
            if len(self._heap) > 2 * len(self.times_us) + 64:
                self._heap = sorted((time_us, each) for each, time_us in self.times_us.items())

    def take_due(self, now_us: int, count_max: int) -> dict[bytes, int]:
        """Return keys whose time has come, with that time. They stay in `times_us` until they are set again."""
        due: dict[bytes, int] = {}
        while self._heap and self._heap[0][0] <= now_us and len(due) < count_max:
            at_us, key = heapq.heappop(self._heap)
            if self.times_us.get(key) == at_us:
                due[key] = at_us
        return due
