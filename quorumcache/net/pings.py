"""Answers a peer's WebSocket pings, and limits their number.

aiohttp can answer pings by itself, but a peer that sends many would then keep it from doing anything else.
"""

from __future__ import annotations

import contextlib
import socket
import time
from typing import Any, Final

import aiohttp

from quorumcache.wire.codec import Unreadable

#: The limit of pings and pongs in a second. An honest peer sends one every few seconds.
PINGS_MAX: Final = 32
_KINDS: Final = (aiohttp.WSMsgType.PING, aiohttp.WSMsgType.PONG)


class Pings:
    """Counts the pings of one session."""

    __slots__ = ("_count", "_since_s")

    def __init__(self) -> None:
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
        self._count += 1
        if self._count > PINGS_MAX:
            now_s = time.monotonic()
            if now_s - self._since_s < 1.0:
                _cut(websocket)
                raise Unreadable(f"more than {PINGS_MAX} pings in a second")
            self._count, self._since_s = 1, now_s
        if message.type is aiohttp.WSMsgType.PING:
            await websocket.pong(message.data)
        return True


def _cut(websocket: Any) -> None:
    """End the connection at once. An orderly close of the WebSocket would first read everything that still arrives."""
    connection = websocket.get_extra_info("socket")
    if connection is None:
        return
    # uvloop's socket object has no `shutdown`, so call it on a copy. An OSError means that the peer has left.
    with contextlib.suppress(OSError), socket.fromfd(connection.fileno(), connection.family, connection.type) as copy:
        copy.shutdown(socket.SHUT_RDWR)
