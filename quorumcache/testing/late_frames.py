"""Delays the frames of a lying node. The node goes on answering meanwhile, so the delays do not add up."""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, Final

from quorumcache.net.serving.server import NodeServer

#: A session that holds back more bytes waits until they are sent.
LATE_BYTES_MAX: Final = 16 << 20


class LateFrames:
    """Sends each frame of one session `delay_s()` seconds late. The order stays, because frames are numbered."""

    def __init__(self, send: Callable[[bytes], Awaitable[None]], delay_s: Callable[[], float]) -> None:
        self._send = send
        self._delay_s = delay_s
        self._waiting: deque[tuple[float, bytes]] = deque()
        self._size_bytes = 0
        self._sender: asyncio.Task[None] | None = None

    async def send(self, frame: bytes) -> None:
        """Send `frame` now or later."""
        if not self.hold(frame):
            await self._send(frame)
        elif self._size_bytes > LATE_BYTES_MAX and self._sender is not None:
            await asyncio.wait([self._sender])

    def hold(self, frame: bytes) -> bool:
        """Take `frame` if it has to wait. Otherwise return False, and the caller sends it."""
        delay_s = self._delay_s()
        if delay_s <= 0 and not self._waiting:
            return False
        loop = asyncio.get_running_loop()
        self._waiting.append((loop.time() + delay_s, frame))
        self._size_bytes += len(frame)
        if len(self._waiting) == 1:
            self._sender = loop.create_task(self._send_waiting())
        return True

    def stop(self) -> None:
        """Give up the waiting frames, at the end of the session."""
        if self._sender is not None:
            self._sender.cancel()

    async def _send_waiting(self) -> None:
        while self._waiting:
            due_s, frame = self._waiting[0]
            await asyncio.sleep(due_s - asyncio.get_running_loop().time())
            with suppress(ConnectionError):  # The session's reader notices that too, and ends the session.
                await self._send(frame)
            self._waiting.popleft()
            self._size_bytes -= len(frame)


class LateServer(NodeServer):
    """A server whose replies leave `delay_s()` seconds late."""

    def __init__(self, *arguments: Any, delay_s: Callable[[], float], **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._delay_s = delay_s

    async def _serve(self, websocket: Any, *session: Any, **options: Any) -> None:
        frames = LateFrames(websocket.send_bytes, self._delay_s)
        websocket.send_bytes = frames.send
        try:
            await super()._serve(websocket, *session, **options)
        finally:
            frames.stop()
            del websocket.send_bytes
