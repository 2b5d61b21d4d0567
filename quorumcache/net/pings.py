"""WebSocket pings: answers a limited number of a peer's, and sends some to find out whether a silent peer is gone.

aiohttp can do both by itself. But a peer that sends many pings would then keep it from doing anything else. And its
heartbeat schedules a callback for every message, which adds about a tenth to the cost of a single read.
"""

import asyncio
import contextlib
import socket
import struct
import sys
import time
from collections.abc import Callable
from typing import Any, Final

import aiohttp

from quorumcache.wire.codec import Unreadable

#: The limit of pings and pongs in a second. An honest peer sends two a second at most.
PINGS_MAX: Final = 32
#: A peer gets a ping if it has sent nothing for `IDLE_S` to 2 * `IDLE_S`. It then has `PONG_S_MAX` to send something.
#: A client pings sooner if it waits for an answer (liveness.py).
IDLE_S: Final = 10.0
PONG_S_MAX: Final = 20.0
NO_LINGER: Final = struct.pack("HH" if sys.platform == "win32" else "ii", 1, 0)
_KINDS: Final = (aiohttp.WSMsgType.PING, aiohttp.WSMsgType.PONG)


class Pings:
    """Counts the pings of one session."""

    __slots__ = ("_count", "_since_s", "total_count")

    def __init__(self) -> None:
        #: All pings and pongs that the peer has sent.
        self.total_count = 0
        self._count = 0
        self._since_s = 0.0

    async def next(self, websocket: Any) -> aiohttp.WSMessage:
        """Return the next message other than a ping or pong. Raises Unreadable if there are too many of these."""
        while True:
            message: aiohttp.WSMessage = await websocket.receive()
            if not await self.took(websocket, message):
                return message

    async def took(self, websocket: Any, message: aiohttp.WSMessage) -> bool:
        """Return whether the message was a ping or pong. Answers a ping. Raises Unreadable if there are too many."""
        if message.type not in _KINDS:
            return False
        self.total_count += 1
        self._count += 1
        if self._count > PINGS_MAX:
            now_s = time.monotonic()
            if now_s - self._since_s < 1.0:
                cut(websocket)
                raise Unreadable(f"more than {PINGS_MAX} pings in a second")
            self._count = 1
            self._since_s = now_s
        if message.type is aiohttp.WSMsgType.PING:
            await websocket.pong(message.data)
        return True


async def cut_when_silent(websocket: Any, received: Callable[[], int]) -> None:
    """Ping the peer whenever it is idle. If it stays silent, end the connection and return.

    `received()` returns a count that grows with everything that the peer sends.
    """
    while True:
        before = received()
        await asyncio.sleep(IDLE_S)
        if received() != before:
            continue
        # The ping cannot leave if the connection is broken, or if the peer reads nothing. Both count as silence.
        with contextlib.suppress(TimeoutError, OSError):
            async with asyncio.timeout(PONG_S_MAX):
                await websocket.ping()
                while received() == before:  # noqa: ASYNC110 - an event would have to be set for every message
                    await asyncio.sleep(IDLE_S / 10)
        if received() == before:
            cut(websocket)
            return


def cut(websocket: Any) -> None:
    """End the connection at once. An orderly close of the WebSocket would first read everything that still arrives.

    The system drops the bytes that it has not delivered. Otherwise old requests could arrive minutes later.
    """
    try:
        connection = websocket.get_extra_info("socket")
    except AttributeError:  # asyncio raises this for a TLS transport that was closed twice.
        return
    if connection is None:
        return
    # uvloop's socket object has no `shutdown`, so call it on a copy. An OSError means that the peer has left.
    with contextlib.suppress(OSError), socket.fromfd(connection.fileno(), connection.family, connection.type) as copy:
        copy.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, NO_LINGER)
        copy.shutdown(socket.SHUT_RDWR)
