"""Flow control: the window limits the operations that one client has in flight.

Each operation takes a place in the window, or waits in line for one. Nodes then answer in time even if a caller asks
for 100,000 keys, and other clients hardly notice it.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import deque
from collections.abc import Collection
from typing import Any, Final, Protocol

from quorumcache.errors import Misuse, QuorumCacheError

#: The limit of operations in flight.
COUNT_MAX: Final = 1024
#: The limit of their total cost, in bytes. The last operation that is admitted may exceed it.
COST_BYTES_MAX: Final = 8 << 20
#: Operations up to this cost count only towards `COUNT_MAX`.
SMALL_BYTES: Final = COST_BYTES_MAX // COUNT_MAX
#: A compare-and-set costs nodes as much time as a plain write of so many bytes.
EXACT_BYTES: Final = 32 << 10
#: If a turn (see `Window._share`) takes longer than this, the nodes are busy, and the window shrinks.
TURN_S_MAX: Final = 1.0
SHARE_MIN: Final = 1 / 16


class Waiter(Protocol):
    """Waits in line for a place: a future, or an object that begins its operation without a task."""

    def done(self) -> bool:
        """Return whether the caller has stopped waiting."""

    def set_result(self, result: None, /) -> None:
        """Take the place, unless the window `is_closed`. Must not raise."""


class Window:
    """The operations that one client has in flight, and those that wait for a place."""

    def __init__(self) -> None:
        self._count = 0
        self._cost_bytes = 0
        self._costs: dict[Any, int] = {}  # Token -> cost, for operations above SMALL_BYTES.
        self._waiting: deque[Waiter] = deque()
        self.is_closed = False
        self._error: type[QuorumCacheError] = Misuse
        self._detail = ""
        #: The fraction of both limits that applies. It is adjusted after each turn, while operations wait. A turn ends
        #: when as many operations have ended as were in flight at its start.
        self._share = 1.0
        self._count_max, self._cost_bytes_max = COUNT_MAX, COST_BYTES_MAX
        self._turn_left = 0
        self._turn_began_s = 0.0

    @property
    def count(self) -> int:
        """The number of operations in flight."""
        return self._count

    @property
    def waiting_count(self) -> int:
        """The number of calls that wait for a place."""
        return len(self._waiting)

    def _is_free(self) -> bool:
        return self._count < self._count_max and self._cost_bytes < self._cost_bytes_max

    def _resize(self, share: float) -> None:
        self._share = share
        self._count_max, self._cost_bytes_max = math.ceil(COUNT_MAX * share), math.ceil(COST_BYTES_MAX * share)

    def take(self) -> bool:
        """Take a place. False if none is free, or if others wait for one: then await `wait` instead."""
        if self._waiting or self._count >= self._count_max or self._cost_bytes >= self._cost_bytes_max:
            return False
        self._count += 1
        return True

    def take_all(self, count: int, cost_bytes: int) -> bool:
        """Take `count` places for operations that cost `cost_bytes` together. Return False if there is less room.

        Operations without a cost, such as reads, need only free places. They may pass operations that wait in line.
        """
        if self._count + count > self._count_max:
            return False
        if cost_bytes and (
            (self._cost_bytes + cost_bytes > COST_BYTES_MAX and count > 1) or not self._is_free() or self._waiting
        ):
            return False
        self._count += count
        return True

    def enter(self, count: int) -> None:
        """Take `count` places, whether they are free or not."""
        self._count += count

    async def wait(self) -> None:
        """Wait in line for a place, and take it. Raises Misuse if the client is closed first."""
        place: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting.append(place)
        try:
            await place
        except asyncio.CancelledError:
            if not place.cancelled():
                self.leave(1)  # The place was granted in the same turn of the loop.
            raise
        if self.is_closed:
            raise self._error(self._detail)

    def line_up(self, waiter: Waiter) -> None:
        """Give `waiter` a place: at once if one is free, and otherwise when it is its turn."""
        if self.take():
            waiter.set_result(None)
        else:
            self._waiting.append(waiter)

    def weigh(self, token: Any, cost_bytes: int) -> None:
        """Count `cost_bytes` against the limit until the operation of `token` ends."""
        if cost_bytes > SMALL_BYTES:
            self._costs[token] = cost_bytes
            self._cost_bytes += cost_bytes

    def leave(self, count: int) -> None:
        """Give back places of operations that ended, or that were combined with another."""
        self._count -= count
        while self._waiting and self._is_free():
            place = self._waiting.popleft()
            if not place.done():
                self._count += 1
                place.set_result(None)

    def end(self, done: Collection[tuple[Any, object]]) -> None:
        """Give back the places of operations that ended: pairs of token and outcome."""
        if self._costs:
            for token, _ in done:
                self._cost_bytes -= self._costs.pop(token, 0)
        if self._waiting:
            self._measure(len(done))
        else:
            self._turn_left = 0
        self.leave(len(done))

    def _measure(self, ended: int) -> None:
        """Shrink or grow the window, depending on how long a turn takes (see `_share`)."""
        now_s = time.monotonic()
        if self._turn_left > 0:
            self._turn_left -= ended
            if self._turn_left > 0:
                return
            took_s = now_s - self._turn_began_s
            if took_s > TURN_S_MAX:
                self._resize(max(SHARE_MIN, self._share * TURN_S_MAX / took_s))
            elif took_s < TURN_S_MAX / 4:
                self._resize(min(1.0, 2 * self._share))
        self._turn_left, self._turn_began_s = self._count - ended, now_s

    def close(self, error: type[QuorumCacheError] = Misuse, detail: str = "this client is closed") -> None:
        """End the wait of all operations. `wait` raises `error` with the text `detail`."""
        self.is_closed, self._error, self._detail = True, error, detail
        while self._waiting:
            place = self._waiting.popleft()
            if not place.done():
                place.set_result(None)
