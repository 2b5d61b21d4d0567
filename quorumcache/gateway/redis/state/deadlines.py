"""Ends operations that take too long, with one timer for all of them."""

import asyncio
from typing import Protocol


class TimedOperation(Protocol):
    """An operation with a time limit."""

    def give_up(self) -> None:
        """End the operation, because its time is over."""


class Deadlines:
    """Gives each operation `timeout_s` seconds."""

    def __init__(self, loop: asyncio.AbstractEventLoop, timeout_s: float) -> None:
        self.timeout_s = timeout_s
        self._loop = loop
        #: Operation -> when its time ends, on the loop's clock. The earliest comes first.
        self._ends_s: dict[TimedOperation, float] = {}
        self._timer: asyncio.TimerHandle | None = None

    def __len__(self) -> int:
        return len(self._ends_s)

    def begin(self, waiting: TimedOperation) -> None:
        """Start an operation's time. If the operation was waiting already, its time starts again."""
        self._ends_s.pop(waiting, None)
        self._ends_s[waiting] = self._loop.time() + self.timeout_s
        if self._timer is None:
            self._timer = self._loop.call_later(self.timeout_s, self._expire)

    def end(self, waiting: TimedOperation) -> None:
        """Stop an operation's time."""
        self._ends_s.pop(waiting, None)

    def stop(self) -> None:
        """Stop the time of all operations."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._ends_s.clear()

    def _expire(self) -> None:
        self._timer = None
        now_s = self._loop.time()
        over = []
        for waiting, end_s in self._ends_s.items():
            if end_s > now_s:
                self._timer = self._loop.call_later(end_s - now_s, self._expire)
                break
            over.append(waiting)
        for waiting in over:
            if self._ends_s.pop(waiting, None) is not None:
                waiting.give_up()
