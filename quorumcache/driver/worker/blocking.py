"""A connection to an agent on which the caller's own thread waits."""

import errno
import select
import socket
from collections.abc import Iterator
from typing import Any, Final

from quorumcache.core.config.formats import Formats
from quorumcache.driver.runtime.clock import now_us
from quorumcache.driver.runtime.process import for_threads
from quorumcache.driver.worker import messages as w
from quorumcache.driver.worker.view import AgentClock, AgentView

#: `recv` allocates its whole size, which is slow for a large one. So that is only for the rest of a frame.
_CHUNK_BYTES, _LARGE_CHUNK_BYTES = 64 << 10, 256 << 10
#: The program may have asked to die of SIGPIPE.
_NO_SIGNAL: Final[int] = getattr(socket, "MSG_NOSIGNAL", 0)


class SocketFailed(Exception):
    """The connection is of no further use. Unlike an OSError, this cannot come from a signal's handler."""


class BlockingSocket:
    """All methods raise SocketFailed, also if the agent is silent for op_time."""

    def __init__(self, view: AgentView) -> None:
        self._view = view
        self._frames = w.Frames()
        self.clock = AgentClock()
        self._news: list[w.Epoch | w.State] = []
        self._poll = for_threads(select, "poll")()
        try:
            self._socket = view.address.open()
        except OSError as error:
            raise self._failure(error) from None
        self._poll.register(self._socket, select.POLLIN)
        #: Whether the last `send` has handed any byte to the system.
        self.has_sent = False
        #: The formats that the agent has been told last.
        self.formats: Formats | None = None

    def greet(self, until_us: float) -> None:
        """Return when the agent has accepted the worker."""
        self.send(self._view.hello, until_us)
        while not self.clock.is_known:
            if not self.wait(until_us):
                raise self._silence()
            for message, _ in self.receive():
                raise SocketFailed(message.detail if isinstance(message, w.Refusal) else "the socket is no agent's")

    def send(self, data: bytes, until_us: float) -> None:
        """Send all of `data`."""
        rest = memoryview(data)
        self.has_sent = False
        while rest:
            try:
                rest = rest[self._socket.send(rest, _NO_SIGNAL) :]
                self.has_sent = True
            except BlockingIOError:
                self._poll.register(self._socket, select.POLLOUT)
                if not self.wait(until_us):
                    raise self._silence() from None
                self._poll.register(self._socket, select.POLLIN)
            except OSError as error:
                raise self._failure(error) from None

    def wait(self, until_us: float) -> bool:
        """Wait for the socket. Return False at `until_us`."""
        left_us = max(0, until_us - now_us())
        silent_us_max = self._view.configuration.op_time_us
        # The second look is for a process that was stopped during the first.
        if self._poll.poll(min(left_us, silent_us_max) / 1000) or self._poll.poll(0):
            return True
        if left_us > silent_us_max:
            raise self._silence()
        return False

    def receive(self) -> Iterator[tuple[Any, int]]:
        """Yield the answers that have arrived, each with its request's number. Call this after `wait`."""
        try:
            if not (data := self._socket.recv(_LARGE_CHUNK_BYTES if self._frames.buffer else _CHUNK_BYTES)):
                raise OSError(errno.ECONNRESET, "it has ended the connection")
            for message, number, agent_us in self._frames.take(data):
                if number or type(message) is w.Refusal:
                    yield message, number
                elif type(message) is w.Beat:
                    self.clock.note(agent_us)
                    self._view.take(self._news, message, agent_us - self.clock.lead_us)
                elif isinstance(message, w.Epoch | w.State):
                    self._news.append(message)
        except OSError as error:
            raise self._failure(error) from None
        except w.BadFrame as error:
            raise SocketFailed(f"the socket is no agent's, because it sent {error}") from None

    def close(self) -> None:
        """Close this process's end. A forked copy leaves the parent's connection open."""
        if hasattr(self, "_socket"):
            self._socket.close()

    __del__ = close

    def _silence(self) -> BaseException:
        return self._failure(OSError(errno.ETIMEDOUT, "no answer"))

    def _failure(self, error: OSError) -> BaseException:
        is_from_handler = error.errno is None and type(error) is not OSError
        return error if is_from_handler else SocketFailed(self._view.address.unreachable(error).detail)
