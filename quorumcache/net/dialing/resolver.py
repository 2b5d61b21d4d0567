"""Looks up host names in daemon threads. A program's exit waits for the threads that asyncio and uvloop would use."""

import asyncio
import os
import socket
import threading
from concurrent.futures import Future
from typing import Any, Final

from aiohttp.abc import AbstractResolver, ResolveResult

_Question = tuple[str, int, socket.AddressFamily]
#: The running lookups, by the id of their process. So a name server that hangs holds one thread for each address.
_running: Final[dict[tuple[int, _Question], Future[list[Any]]]] = {}
_NUMERIC: Final = socket.AI_NUMERICHOST | socket.AI_NUMERICSERV


class Resolver(AbstractResolver):
    """The system's resolver, for aiohttp."""

    async def resolve(
        self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_INET
    ) -> list[ResolveResult]:
        """Return the addresses of `host`. Raises OSError, and UnicodeError for a malformed name."""
        found = await asyncio.wrap_future(_begin((host, port, family)))
        return [
            ResolveResult(hostname=host, host=_ip_of(address), port=address[1], family=of, proto=proto, flags=_NUMERIC)
            for of, _, proto, _, address in found
        ]

    async def close(self) -> None:
        """Do nothing, because a lookup cannot be stopped."""


def _begin(question: _Question) -> Future[list[Any]]:
    name = (os.getpid(), question)
    fresh = Future[list[Any]]()
    fresh.set_running_or_notify_cancel()  # No caller can cancel it for the others.
    if (running := _running.setdefault(name, fresh)) is not fresh:
        return running

    def look_up() -> None:
        try:
            try:
                found = socket.getaddrinfo(*question, type=socket.SOCK_STREAM, flags=_flags_for(question[0]))
            finally:
                del _running[name]
            fresh.set_result(found)
        except Exception as error:  # noqa: BLE001 - the callers raise it
            fresh.set_exception(error)

    try:
        threading.Thread(target=look_up, name="quorumcache lookup", daemon=True).start()
    except RuntimeError:  # No thread can start.
        look_up()
    return fresh


def _flags_for(host: str) -> int:
    """Skip the families in which this machine has no address. Without a network, that would also skip localhost."""
    return 0 if host.rstrip(".").lower() == "localhost" else socket.AI_ADDRCONFIG


def _ip_of(address: tuple[Any, ...]) -> str:
    """Return the IP address of a socket address. A link-local one keeps the number of its interface."""
    return f"{address[0]}%{address[3]}" if len(address) == 4 and address[3] else str(address[0])
