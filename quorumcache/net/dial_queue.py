"""Lets the links of one event loop take turns when they dial the same address.

Hundreds of handshakes that begin together share the processor, and all miss their time limit together. And while a node
is away, the attempts of hundreds of links would keep the loop busy.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from typing import Final
from weakref import WeakValueDictionary

#: A turn lasts this long, unless its session opens sooner. The attempt goes on, so a silent node blocks no line.
TURN_S: Final = 0.025


class DialQueue:
    """The links that wait to dial one address, in the order of their arrival. Each link has one place at most."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._waiting: OrderedDict[asyncio.Future[None], None] = OrderedDict()
        self._current: tuple[asyncio.Future[None], asyncio.TimerHandle] | None = None

    def join(self) -> asyncio.Future[None]:
        """Return a turn: a future that is done when the caller may dial."""
        turn = self._loop.create_future()
        self._waiting[turn] = None
        if self._current is None:
            self._advance()
        return turn

    def leave(self, turn: asyncio.Future[None]) -> None:
        """End `turn`, or the wait for it."""
        self._waiting.pop(turn, None)
        if self._current is not None and self._current[0] is turn:
            self._current[1].cancel()
            self._advance()

    def _advance(self) -> None:
        self._current = None
        if self._waiting:
            turn, _ = self._waiting.popitem(last=False)
            turn.set_result(None)
            self._current = turn, self._loop.call_later(TURN_S, self._advance)


# A line keeps its loop alive, so no other loop can have the same id.
_lines: Final[WeakValueDictionary[tuple[int, str], DialQueue]] = WeakValueDictionary()


def line_to(address: str) -> DialQueue:
    """Return the running event loop's line for `address`."""
    loop = asyncio.get_running_loop()
    return _lines.setdefault((id(loop), address), DialQueue(loop))
