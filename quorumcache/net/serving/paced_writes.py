"""Gives large messages to a transport in pieces, as fast as the peer takes them.

The buffer of a TLS connection never shrinks. Without pieces, each session would keep the memory of its largest reply.
A TLS transport also passes a whole message on to its socket's transport, and then reports an empty buffer.
"""

import asyncio
import contextlib
import socket
import sys
from collections import deque
from collections.abc import Iterable
from typing import Final, cast

if sys.platform == "linux":
    import fcntl
    import select
    import termios

PIECE_BYTES: Final = 128 << 10
#: The position of `tcpi_bytes_acked` in Linux's `struct tcp_info`.
_ACKED: Final = slice(120, 128)


class PacedWrites:
    """Stands for `transport` towards a writer. The protocol sets `is_paused`, and calls `resume`."""

    __slots__ = ("_transport", "_waiting", "_waiting_bytes", "get_extra_info", "is_closing", "is_paused")

    def __init__(self, transport: asyncio.WriteTransport) -> None:
        self._transport = transport
        self._waiting: deque[memoryview] = deque()
        self._waiting_bytes = 0
        self.is_closing = transport.is_closing
        self.get_extra_info = transport.get_extra_info
        self.is_paused = False

    @property
    def unsent_bytes(self) -> int:
        """The bytes that wait here or in the transport."""
        return self._waiting_bytes + self._transport.get_write_buffer_size()

    @property
    def undelivered_bytes(self) -> int:
        """`unsent_bytes` plus, on Linux, the bytes that wait in the kernel.

        The kernel takes megabytes, and then nothing until a third has left. So `unsent_bytes` hides a slow progress.
        """
        count = bytearray(4)
        if sys.platform == "linux" and (connection := self.get_extra_info("socket")) is not None:
            with contextlib.suppress(OSError, ValueError):  # The connection has ended.
                fcntl.ioctl(connection.fileno(), termios.TIOCOUTQ, count)
        return self.unsent_bytes + int.from_bytes(count, sys.byteorder)

    @property
    def has_room_in_kernel(self) -> bool:
        """Whether the kernel would take more bytes. It is False on other systems than Linux."""
        if sys.platform == "linux" and (connection := self.get_extra_info("socket")) is not None:
            with contextlib.suppress(OSError, ValueError):  # The connection has ended.
                poll = select.poll()
                poll.register(connection.fileno(), select.POLLOUT)
                return bool(poll.poll(0))
        return False

    @property
    def acknowledged_bytes(self) -> int:
        """All bytes that the peer's system has received, or 0 unless this is a TCP connection on Linux.

        Unlike `undelivered_bytes`, it depends neither on further writes nor on the buffers below TLS.
        """
        if sys.platform == "linux" and (connection := self.get_extra_info("socket")) is not None:
            with contextlib.suppress(OSError, ValueError):  # A Unix socket, or the connection has ended.
                info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _ACKED.stop)
                return int.from_bytes(info[_ACKED], sys.byteorder)
        return 0

    def write(self, data: bytes) -> None:
        """Send `data` after all earlier data."""
        if len(data) <= PIECE_BYTES and not self._waiting:
            self._transport.write(data)
            return
        view = memoryview(data)
        self._waiting += [view[at : at + PIECE_BYTES] for at in range(0, len(view), PIECE_BYTES)]
        self._waiting_bytes += len(view)
        if not self.is_paused:
            self.resume()

    def resume(self) -> None:
        """Write the waiting pieces until the transport pauses again."""
        self.is_paused = False
        while self._waiting and not self.is_paused and not self.is_closing():
            piece = self._waiting.popleft()
            self._waiting_bytes -= len(piece)
            self._transport.write(piece)

    def discard(self) -> None:
        """Free the waiting pieces, because the connection has ended."""
        self._waiting.clear()
        self._waiting_bytes = 0

    # --- aiohttp may call these in a WebSocket's handshake. `__getattr__` would slow down each write. ---

    def writelines(self, parts: Iterable[bytes]) -> None:
        self.write(b"".join(parts))

    def pause_reading(self) -> None:
        cast(asyncio.Transport, self._transport).pause_reading()

    def resume_reading(self) -> None:
        cast(asyncio.Transport, self._transport).resume_reading()

    def close(self) -> None:
        self._transport.close()

    def abort(self) -> None:
        self._transport.abort()
