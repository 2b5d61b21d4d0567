"""Keeps the clients of one event loop from all connecting to the same node at the same moment.

Hundreds of TLS handshakes that begin together share the CPU, and all miss their time limit together. And while a node
is down, hundreds of attempts to reconnect would keep the loop busy. So each `Link`, which keeps one client connected to
one node, first queues for a permit to dial the node's address. The next link gets its permit when the attempt ends, or
after `PERMIT_S` at the latest.
"""

import asyncio
from collections import OrderedDict
from contextvars import Context
from typing import Final
from weakref import WeakValueDictionary

#: A permit lasts this long, unless its session opens sooner. The attempt goes on, so a silent node blocks no queue.
PERMIT_S: Final = 0.025


class DialQueue:
    """The links that wait to dial one address, in the order of their arrival. Each link has one place at most."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._waiting: OrderedDict[asyncio.Future[None], None] = OrderedDict()
        self._current: tuple[asyncio.Future[None], asyncio.TimerHandle] | None = None

    def join(self) -> asyncio.Future[None]:
        """Return a permit: a future that is done when the caller may dial."""
        permit = self._loop.create_future()
        self._waiting[permit] = None
        if self._current is None:
            self._advance()
        return permit

    def leave(self, permit: asyncio.Future[None]) -> None:
        """End `permit`, or the wait for it."""
        self._waiting.pop(permit, None)
        if self._current is not None and self._current[0] is permit:
            self._current[1].cancel()
            self._advance()

    def _advance(self) -> None:
        self._current = None
        if self._waiting:
            permit, _ = self._waiting.popitem(last=False)
            permit.set_result(None)
            # The timer belongs to no client. The simulator stops the callbacks of a client that it kills or pauses.
            self._current = permit, self._loop.call_later(PERMIT_S, self._advance, context=Context())


# A queue keeps its loop alive, so no other loop can have the same id.
_queues: Final[WeakValueDictionary[tuple[int, str], DialQueue]] = WeakValueDictionary()


def queue_for(address: str) -> DialQueue:
    """Return the running event loop's queue for `address`."""
    loop = asyncio.get_running_loop()
    return _queues.setdefault((id(loop), address), DialQueue(loop))
