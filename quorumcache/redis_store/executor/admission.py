"""Estimates the free room of one exact namespace, and lets writes of new keys wait for it in their order.

A write that full nodes refuse is slow: it leaves its batch, and tries again after random pauses. Waiting here is cheap.
"""

import asyncio
import math
from collections import deque
from collections.abc import Callable, Hashable
from typing import Final

from quorumcache.core.client.outcome import Room

#: About the memory of a node for one key, beside its value.
KEY_COST_BYTES: Final = 1300
#: The latest write has this weight in the mean growth.
_WEIGHT: Final = 1 / 8


class WriteAdmission:
    """If one write has waited for `wait_s_max`, all begin. Writes wait only between `update` and `open`."""

    def __init__(self, wait_s_max: float) -> None:
        self._wait_s_max = wait_s_max
        #: The sum of the bytes that this gateway's writes have added.
        self.grown_bytes = 0
        self.counts_values = True
        #: The value of `grown_bytes` at which the nodes are full.
        self._full_at_bytes = math.inf
        self._mean_bytes = float(KEY_COST_BYTES)
        #: The running writes, each with its number of new keys, and the sum of these.
        self._running: dict[Hashable, int] = {}
        self._running_count = 0
        #: A batch has at least one command, and each connection has a bounded number of them.
        self._waiting: deque[tuple[Hashable, int, Callable[[], None], float]] = deque()
        self._timer: asyncio.TimerHandle | None = None

    @property
    def is_waited_for(self) -> bool:
        """Whether a write waits."""
        return bool(self._waiting)

    @property
    def needed_bytes(self) -> int:
        """The room that a waiting write needs, or 0 if none waits."""
        return round(self._mean_bytes) if self._waiting else 0

    def enter(self, write: Hashable, count: int, start: Callable[[], None]) -> None:
        """Call `start` when there is room for a write that may create `count` keys. Call `leave` when it has ended."""
        if not self._waiting and self._has_room():
            self._start(write, count, start)
            return
        loop = asyncio.get_running_loop()
        self._waiting.append((write, count, start, loop.time()))
        self._timer = self._timer or loop.call_later(self._wait_s_max, self._check_time)

    def leave(self, write: Hashable) -> None:
        """Note the end of a write. It need not have called `enter`."""
        self._running_count -= self._running.pop(write, 0)
        if self._waiting:
            asyncio.get_running_loop().call_soon(self._start_waiting)

    def grow(self, new_count: int, values_bytes: int) -> None:
        """Count a commit that has added this many keys or pages, and bytes of values."""
        grown_bytes = new_count * KEY_COST_BYTES + (max(0, values_bytes) if self.counts_values else 0)
        self.grown_bytes += grown_bytes
        if new_count:
            self._mean_bytes += _WEIGHT * (grown_bytes / new_count - self._mean_bytes)

    def update(self, room: Room, grown_bytes: int) -> None:
        """Take the answer to a question that began at `grown_bytes`."""
        self._full_at_bytes, self.counts_values = grown_bytes + room.free_bytes, room.counts_values
        self._start_waiting()

    def open(self) -> None:
        """Let all writes begin, because waiting brings no room. The nodes refuse those that do not fit."""
        self._full_at_bytes = math.inf
        self._start_waiting()

    def close(self) -> None:
        """Abandon the waiting writes."""
        self._waiting.clear()
        if self._timer is not None:
            self._timer.cancel()

    def _has_room(self) -> bool:
        return self.grown_bytes + (self._running_count + 1) * self._mean_bytes < self._full_at_bytes

    def _start(self, write: Hashable, count: int, start: Callable[[], None]) -> None:
        self._running[write] = count
        self._running_count += count
        start()

    def _start_waiting(self) -> None:
        while self._waiting and self._has_room():
            self._start(*self._waiting.popleft()[:3])

    def _check_time(self) -> None:
        self._timer, loop = None, asyncio.get_running_loop()
        if not self._waiting:
            return
        if (left_s := self._waiting[0][3] + self._wait_s_max - loop.time()) > 0.001:
            self._timer = loop.call_later(left_s, self._check_time)
        else:
            self.open()
