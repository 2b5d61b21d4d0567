"""Opens the sockets on which a Redis gateway listens: a TCP port, a Unix socket, or both."""

import errno
import socket
import ssl
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Final

from quorumcache.net import tls

REDIS_BACKLOG: Final = 1024


@contextmanager
def listening(host: str, port: int | None, path: Path | None) -> Iterator[list[socket.socket]]:
    """Yield the listening sockets for a TCP port and a Unix socket's `path`, and close them afterwards.

    Raises OSError if an address is not available. Its `filename` is set if that address is the Unix socket.
    """
    with ExitStack() as stack:
        sockets = [] if port is None else _tcp_sockets(host, port, stack)
        if path is not None:
            sockets.append(stack.enter_context(_unix_socket(path)))
        yield sockets


def port_of(sockets: list[socket.socket]) -> int:
    """Return the TCP port of `sockets`, or 0 if there is only a Unix socket."""
    return next((each.getsockname()[1] for each in sockets if _is_tcp(each)), 0)


def tls_options(context: ssl.SSLContext | None, link: socket.socket) -> dict[str, Any]:
    """Return asyncio's options for connections on `link`. A Unix socket never uses TLS."""
    if context is None or not _is_tcp(link):
        return {}
    return {
        "ssl": context,
        "ssl_handshake_timeout": tls.HANDSHAKE_S_MAX,
        "ssl_shutdown_timeout": tls.SHUTDOWN_S_MAX,
    }


def _is_tcp(link: socket.socket) -> bool:
    return link.family in (socket.AF_INET, socket.AF_INET6)


def _tcp_sockets(host: str, port: int, stack: ExitStack) -> list[socket.socket]:
    """Return a socket for each address of `host` that this machine has. For example, it may lack IPv6."""
    sockets: list[socket.socket] = []
    found = socket.getaddrinfo(host or None, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
    addresses = {address: family for family, _, _, _, address in found}
    for left, (address, family) in zip(reversed(range(len(addresses))), addresses.items(), strict=True):
        try:
            chosen = (address[0], port or port_of(sockets), *address[2:])
            server = stack.enter_context(socket.create_server(chosen, family=family, backlog=REDIS_BACKLOG))
        except OSError as problem:
            if problem.errno not in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT) or not (sockets or left):
                raise
        else:
            server.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # Connections inherit this.
            sockets.append(server)
    return sockets


@contextmanager
def _unix_socket(path: Path) -> Iterator[socket.socket]:
    with socket.socket(socket.AF_UNIX) as server:
        try:
            if _is_abandoned(path):
                path.unlink()
            server.bind(str(path))
        except OSError as problem:
            raise OSError(problem.errno or errno.ENAMETOOLONG, problem.strerror, str(path)) from None
        try:
            path.chmod(0o600)  # Nobody can connect before `listen`.
            server.listen(REDIS_BACKLOG)
            yield server
        finally:
            path.unlink(missing_ok=True)


def _is_abandoned(path: Path) -> bool:
    """Return whether `path` is a socket on which nobody listens, as after a crash."""
    if not path.is_socket():
        return False
    with socket.socket(socket.AF_UNIX) as probe:
        probe.setblocking(False)
        return probe.connect_ex(str(path)) == errno.ECONNREFUSED
