"""The control of load: the window limits a client's operations in flight, so that nodes answer in time (§14b).

Each operation takes a place in the window, or waits in line for one (line.py). The delay at the nodes (delay.py) sets
the number of places, and how long operations gather for a batch (pacing.py).
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import asynccontextmanager
from typing import Any, Final

from quorumcache.driver.runtime.line import Line, Ticket, Waiter, has_begun, unrefused
from quorumcache.errors import Misuse, QuorumCacheError

#: The window is fitted so that requests queue at the nodes for this long.
DELAY_S_GOAL: Final = 0.25
#: With a longer delay, nodes are busy.
BUSY_S: Final = 0.06
#: The most places, the fewest while nodes are not busy, and the fewest of all. A smaller batch would save little.
COUNT_MAX: Final = 1024
COUNT_IDLE: Final = 256
COUNT_MIN: Final = 8
#: Each fit adds so many places, so that the windows of all clients move towards the same size.
COUNT_SPARE: Final = 2
#: The limit of the operations' total cost at `COUNT_MAX` places. The last operation that is admitted may exceed it.
COST_BYTES_MAX: Final = 8 << 20
#: Operations up to this cost only take a place.
SMALL_BYTES: Final = COST_BYTES_MAX // COUNT_MAX
#: A compare-and-set costs nodes as much time as a plain write of so many bytes. So does the read of a key's base.
EXACT_BYTES: Final = 32 << 10
#: A call may begin a window of operations, or so many, before it goes to the end of the line.
TURN_MIN: Final = 128
#: So many calls with large values run at a time, while nodes are busy and while they are not.
LARGE_CALLS_BUSY: Final = 2
LARGE_CALLS_IDLE: Final = 4
#: A gateway is overloaded if its line is this slow. That line need not grow, because further commands wait in sockets.
GATEWAY_WAIT_S_MAX: Final = 2.0


class Window:
    """The operations that one client has in flight, and the calls that wait for a place."""

    def __init__(self) -> None:
        #: The number of operations in flight.
        self.count = 0
        self.delay_s = 0.0
        self.is_closed = False
        self._cost_bytes = 0
        self._costs: dict[Any, int] = {}  # Token -> cost, for operations above SMALL_BYTES.
        self._line = Line(lambda: self.count, self._is_saturated)
        self._waiting = self._line.waiters
        self._turn_count = 0
        self._large_count = 0
        self._large_line = Line(lambda: self._large_count, lambda: True)
        self._error: type[QuorumCacheError] = Misuse
        self._detail = ""
        self._resize(COUNT_IDLE)

    @property
    def waiting_count(self) -> int:
        """The number of calls that wait for a place."""
        return len(self._waiting) + len(self._large_line.waiters)

    @property
    def refused_count(self) -> int:
        """The number of calls that were refused because of overload."""
        return self._line.refused_count + self._large_line.refused_count

    @property
    def used(self) -> int:
        """The places in use. Costly operations count as several."""
        return max(self.count, self._cost_bytes * COUNT_MAX // COST_BYTES_MAX)

    @property
    def is_busy(self) -> bool:
        """Whether requests queue at the nodes, or the client refuses calls."""
        return self.delay_s > BUSY_S or self._line.is_overloaded

    # --- the size ---

    def fit(self, delay_s: float, used: int) -> None:
        """Take a measurement: a request has queued for `delay_s`, while `used` places were in use."""
        self.delay_s = delay_s
        if self.is_busy:
            factor = DELAY_S_GOAL / max(delay_s, DELAY_S_GOAL / 2)
            self._resize(max(COUNT_MIN, round(used * factor) + COUNT_SPARE))
        else:
            self._resize(max(COUNT_IDLE, 4 * used))
        self.leave(0)

    def _resize(self, size: int) -> None:
        self.size = min(size, COUNT_MAX)
        self._cost_bytes_max = COST_BYTES_MAX * self.size // COUNT_MAX

    def _is_free(self) -> bool:
        return self.count < self.size and self._cost_bytes < self._cost_bytes_max

    def _is_saturated(self) -> bool:
        return self.is_busy or len(self._waiting) > COUNT_MAX

    # --- taking places ---

    def take(self) -> bool:
        """Take a place. False if none is free, or if others wait for one: then call `line_up` or `wait` instead."""
        if self._waiting or self.count >= self.size or self._cost_bytes >= self._cost_bytes_max:
            return False
        self.count += 1
        return True

    def take_all(self, count: int, cost_bytes: int) -> bool:
        """Take `count` places for operations that cost `cost_bytes` together. Return False if there is less room.

        Operations without a cost, such as reads, need only free places. They may pass operations that wait in line.
        """
        if self.count + count > self.size:
            return False
        if cost_bytes:
            is_too_costly = self._cost_bytes + cost_bytes > self._cost_bytes_max and count > 1
            if is_too_costly or self._waiting or not self._is_free():
                return False
        self.count += count
        return True

    def enter(self, count: int) -> None:
        """Take `count` places, whether they are free or not."""
        self.count += count

    def line_up(self, waiter: Waiter) -> None:
        """Give `waiter` its places: at once if they are free, and otherwise when it is its turn."""
        if self.is_closed:
            waiter.close(self._error(self._detail))
            return
        while not waiter.done():
            if not self.take():
                self._line.join(waiter)
                return
            waiter.begin()

    async def wait(self) -> None:
        """Wait in line for a place, and take it. Raises Misuse if the client is closed first."""
        self.line_up(ticket := Ticket(may_refuse=False))
        await self._redeem(ticket, self.leave)

    def weigh(self, token: Any, cost_bytes: int) -> None:
        """Count `cost_bytes` against the limit until the operation of `token` ends."""
        if cost_bytes > SMALL_BYTES:
            self._costs[token] = self._costs.get(token, 0) + cost_bytes
            self._cost_bytes += cost_bytes

    def turns_away(self, count: int) -> bool:
        """Return whether a gateway has to refuse `count` commands that came together. If so, call `note_refusal`.

        Pipelines are refused first, so that a connection which waits for each reply still gets through.
        """
        if not self._waiting:
            return False
        is_long = count > 1 and self._line.is_overloaded and len(self._waiting) > self.count
        return is_long or (self._line.wait_s > GATEWAY_WAIT_S_MAX and self._is_saturated())

    def note_refusal(self) -> None:
        """Count a command that a gateway has refused."""
        self._line.note_overload(1)

    @asynccontextmanager
    async def large_call(self) -> AsyncIterator[None]:
        """Run the steps of a large value. Raises Unavailable under overload, but only before the first step.

        These calls have a line of their own, because their first step is cheap: the window would let too many begin.
        """
        if has_begun.get():
            yield
            return
        self._large_line.join(ticket := Ticket(may_refuse=True))
        self._leave_large(0)
        await self._redeem(ticket, self._leave_large)
        try:
            with unrefused():
                yield
        finally:
            self._leave_large(1)

    async def _redeem(self, ticket: Ticket, leave: Callable[[int], None]) -> None:
        try:
            error = await ticket.future
        except asyncio.CancelledError:
            leave(ticket.has_place)  # The place may have been granted in the same turn of the loop.
            raise
        if error is not None or self.is_closed:
            raise error or self._error(self._detail)

    # --- giving places back ---

    def end(self, done: Collection[tuple[Any, object]]) -> None:
        """Give back the places of operations that ended: pairs of token and outcome."""
        if self._costs:
            for token, _ in done:
                self._cost_bytes -= self._costs.pop(token, 0)
        self.leave(len(done))

    def leave(self, count: int) -> None:
        """Give back places of operations that ended, or that were combined with another."""
        self.count -= count
        waiting = self._waiting
        while waiting and self._is_free():
            waiter = waiting[0][1]
            if not waiter.done():
                self.count += 1
                self._turn_count += 1
                waiter.begin()
            if waiter.done() or self._turn_count >= max(self.size, TURN_MIN):
                self._turn_count = 0
                waiting.popleft()
                if not waiter.done():
                    self._line.join(waiter)

    def _leave_large(self, count: int) -> None:
        self._large_count -= count
        waiting = self._large_line.waiters
        while waiting and self._large_count < (LARGE_CALLS_BUSY if self.is_busy else LARGE_CALLS_IDLE):
            if not (ticket := waiting.popleft()[1]).done():
                self._large_count += 1
                ticket.begin()

    def stop(self) -> None:
        """Cancel all timers."""
        self._line.stop()
        self._large_line.stop()

    def close(self, error: type[QuorumCacheError] = Misuse, detail: str = "this client is closed") -> None:
        """End the wait of all calls. They raise `error` with the text `detail`."""
        self.is_closed, self._error, self._detail = True, error, detail
        for waiting in (self._waiting, self._large_line.waiters):
            while waiting:
                if not (waiter := waiting.popleft()[1]).done():
                    waiter.close(error(detail))
