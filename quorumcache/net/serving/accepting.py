"""Accepts connections, and lets the system find those whose clients have vanished."""

import asyncio
import contextlib
import logging
import socket
from collections.abc import Callable
from typing import Any, Final

#: A connection gets a probe after `KEEPALIVE_IDLE_S` of silence. It ends if `KEEPALIVE_PROBES` get no answer.
KEEPALIVE_IDLE_S: Final = 60
KEEPALIVE_EVERY_S: Final = 10
KEEPALIVE_PROBES: Final = 6
#: The pause after the system could not hand over a connection, usually because no file descriptor was left.
RETRY_S: Final = 0.1
_AT_ONCE_MAX: Final = 64

_log: Final = logging.getLogger("quorumcache.server")


async def close_server(server: asyncio.Server) -> None:
    """Stop listening. Open connections stay."""
    if isinstance(loop := asyncio.get_running_loop(), asyncio.SelectorEventLoop):
        # asyncio leaks a socket that it accepted just before the server closes. So stop accepting first.
        for listening in server.sockets:
            loop.remove_reader(listening.fileno())
        await asyncio.sleep(0)
    server.close()


def keep_alive(link: Any) -> None:
    """Turn on TCP keepalive for the socket `link`. Do nothing for None, or for a Unix socket."""
    if link is None or link.family not in (socket.AF_INET, socket.AF_INET6):
        return
    idle = "TCP_KEEPIDLE" if hasattr(socket, "TCP_KEEPIDLE") else "TCP_KEEPALIVE"  # macOS has the second name.
    times = {idle: KEEPALIVE_IDLE_S, "TCP_KEEPINTVL": KEEPALIVE_EVERY_S, "TCP_KEEPCNT": KEEPALIVE_PROBES}
    with contextlib.suppress(OSError):  # The client has left already.
        link.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, value in times.items():
            if hasattr(socket, name):
                link.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)


async def accept_all(listening: socket.socket, take: Callable[[socket.socket], None]) -> None:
    """Give each new connection to `take`, until this is cancelled.

    asyncio's own server shows a connection only after its TLS handshake, and cannot change its certificate.
    """
    loop = asyncio.get_running_loop()
    listening.setblocking(False)
    while True:
        try:
            take((await loop.sock_accept(listening))[0])
            for _ in range(_AT_ONCE_MAX):
                take(listening.accept()[0])
        except BlockingIOError, ConnectionError:
            pass  # No further client waits, or this one has left.
        except OSError as error:
            _log.debug("a connection cannot be accepted: %s", error)  # `OpenFiles` reports a shortage.
            await asyncio.sleep(RETRY_S)
        await asyncio.sleep(0)
