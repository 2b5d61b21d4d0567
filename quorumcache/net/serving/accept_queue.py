"""Keeps a node reachable when many clients connect at once, by choosing whose TLS handshake begins next.

A handshake takes milliseconds of CPU time, so a crowd of clients needs seconds. In the order of arrival, the node would
reach each connection after its client has given up, and nobody would get a session. Instead:

1. One handshake begins in each iteration of the event loop. So open sessions and begun handshakes go on.
2. The newest connection is first. Its client has the most time left, and a health check passes the waiting crowd.
3. A connection gets no handshake if its client has left.
"""

import asyncio
import logging
import select
import socket
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from quorumcache.net import tls
from quorumcache.net.serving.accepting import RETRY_S
from quorumcache.net.serving.open_files import OpenFiles, files_max

#: So many connections may wait, but they get at most a quarter of the open files. Others stay in the system's backlog.
WAITING_MAX: Final = 1024
WAIT_S_MAX: Final = 10.0
#: Windows has no `poll`, and its event loop cannot watch a listening socket.
IS_SUPPORTED: Final = hasattr(select, "poll")

_log: Final = logging.getLogger("quorumcache.http")


class AcceptQueue:
    """Accepts the connections of the `listening` sockets, until `stop` closes these.

    `shake_hands(connection)` takes over a connection, and closes it if the handshake fails or is cancelled.
    """

    def __init__(
        self,
        listening: Sequence[socket.socket],
        shake_hands: Callable[[socket.socket], Awaitable[object]],
        open_files: OpenFiles | None = None,
    ) -> None:
        self._open_files = open_files or OpenFiles()
        self._loop = asyncio.get_running_loop()
        self._listening = listening
        self._shake_hands = shake_hands
        #: Connections with the times at which their waits end, the oldest first.
        self._waiting: deque[tuple[socket.socket, float]] = deque()
        self._handshakes: set[asyncio.Task[None]] = set()
        self._next_start: asyncio.Handle | None = None
        self._retries: dict[socket.socket, asyncio.TimerHandle] = {}
        for each in listening:
            each.setblocking(False)
            self._watch(each)

    async def stop(self) -> None:
        """Stop listening, and close all connections that have not finished their handshakes."""
        for handle in (self._next_start, *self._retries.values()):
            if handle is not None:
                handle.cancel()
        for each in self._listening:
            self._loop.remove_reader(each.fileno())
            each.close()
        while self._waiting:
            self._waiting.pop()[0].close()
        await asyncio.sleep(0)  # A task that is cancelled before its first step would not close its connection.
        for handshake in self._handshakes:
            handshake.cancel()
        if self._handshakes:
            await asyncio.wait(self._handshakes)

    def _watch(self, listening: socket.socket) -> None:
        self._loop.add_reader(listening.fileno(), self._accept, listening)

    def _accept(self, listening: socket.socket) -> None:
        for _ in range(min(WAITING_MAX, files_max() // 4) - len(self._waiting)):
            try:
                connection = listening.accept()[0]
            except BlockingIOError, ConnectionAbortedError:
                break
            except OSError as error:
                _log.debug("a connection cannot be accepted: %s", error)  # `OpenFiles` reports a shortage.
                self._loop.remove_reader(listening.fileno())
                self._retries[listening] = self._loop.call_later(RETRY_S, self._watch, listening)
                break
            if self._open_files.urgent_refusal(connection.fileno()):
                connection.close()
            else:
                self._waiting.append((connection, self._loop.time() + WAIT_S_MAX))
        if self._next_start is None:
            self._begin_next()

    def _begin_next(self) -> None:
        waiting = self._waiting
        self._next_start = None
        while waiting and self._is_stale(*waiting[0]):
            waiting.popleft()[0].close()
        while waiting and self._is_stale(*waiting[-1]):
            waiting.pop()[0].close()
        if waiting:
            handshake = self._loop.create_task(self._open(waiting.pop()[0]), name="TLS handshake")
            self._handshakes.add(handshake)
            handshake.add_done_callback(self._handshakes.discard)
            self._next_start = self._loop.call_soon(self._begin_next)

    def _is_stale(self, connection: socket.socket, until_s: float) -> bool:
        return self._loop.time() >= until_s or _has_left(connection)

    async def _open(self, connection: socket.socket) -> None:
        try:
            # uvloop's own timer does not start if the client resets the connection at this moment.
            async with asyncio.timeout(2 * tls.HANDSHAKE_S_MAX):
                await self._shake_hands(connection)
        except OSError as error:
            _log.debug("a TLS handshake failed: %r", error)  # At a higher level, anybody could fill the disk.
            error.__traceback__ = None  # It forms a reference cycle, and nodes seldom collect garbage.


def _has_left(connection: socket.socket) -> bool:
    """Return whether the client has closed `connection`, even if its first bytes are still unread."""
    poll = select.poll()
    poll.register(connection, getattr(select, "POLLRDHUP", select.POLLHUP))
    return bool(poll.poll(0))
