"""Watches the sessions that wait for a time slice at a node: sends them signs of life, and tells if it is overloaded.

A waiting session's pings are not read. Without a pong its client would dial again, and the handshake would add load.
"""

import asyncio
import contextlib
import statistics
from collections import deque
from typing import Final, Protocol

import aiohttp

LOOK_S: Final = 0.25
#: A session that has waited for so many looks gets a pong. Its client dials again after 1 s (liveness.py).
PONG_LOOKS: Final = 2
#: The delay is the median of so many looks, so that one pause does not count.
_LOOKS_KEPT: Final = 13


class NodeSession(Protocol):
    """The node's end of a WebSocket."""

    async def pong(self, data: bytes, /) -> None:
        """Send a pong."""


class Backlog:
    """A server puts a session into `since_s` when it has to wait, and takes it out when its frame is answered."""

    def __init__(self) -> None:
        #: Session -> the event loop's time when it began to wait.
        self.since_s: dict[NodeSession, float] = {}
        #: The sessions that have received a part of a message since the last look. Their pings wait behind it.
        self.receiving: set[NodeSession] = set()
        self._delays_s = deque([0.0] * _LOOKS_KEPT, _LOOKS_KEPT)
        self._pongs: dict[NodeSession, asyncio.Task[None]] = {}

    @property
    def delay_s(self) -> float:
        """How long requests have waited in the last seconds: for a time slice, or for the event loop."""
        return statistics.median(self._delays_s)

    async def run(self) -> None:
        """Look at the sessions until cancelled."""
        loop = asyncio.get_running_loop()
        try:
            while True:
                due_s = loop.time() + LOOK_S
                await asyncio.sleep(LOOK_S)
                self.look(due_s, loop.time())
        finally:
            for task in self._pongs.values():
                task.cancel()

    def look(self, due_s: float, now_s: float) -> None:
        """Measure the delay, and send the pongs. `due_s` is when the event loop should have got here."""
        self._delays_s.append(max(0.0, now_s - min([due_s, *self.since_s.values()])))
        due = [session for session, since_s in self.since_s.items() if now_s - since_s >= PONG_LOOKS * LOOK_S]
        due += self.receiving
        self.receiving.clear()
        for session in due:
            # Each pong has its own task, because a client that reads nothing would block the pongs of all others.
            if session not in self._pongs:
                self._pongs[session] = asyncio.create_task(self._pong(session), name="a sign of life")

    async def _pong(self, session: NodeSession) -> None:
        try:
            with contextlib.suppress(OSError, aiohttp.ClientError):  # The session's own task deals with its end.
                await session.pong(b"")
            await asyncio.sleep(LOOK_S)
        finally:
            del self._pongs[session]
