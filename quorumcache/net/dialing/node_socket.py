"""The WebSocket of a link. It uses only public hooks, because applications choose their own version of aiohttp."""

import asyncio
from collections.abc import Callable, Mapping
from contextvars import ContextVar
from typing import Any, Final, cast

import aiohttp

_SWITCHING_PROTOCOLS: Final = 101
#: Carries the handshake's response from `note_response` to `NodeSocket`. Both run in the task that connects.
_response: Final = ContextVar[aiohttp.ClientResponse | None]("quorumcache.response", default=None)


async def note_response(_session: aiohttp.ClientSession, _context: object, end: aiohttp.TraceRequestEndParams) -> None:
    """Keep the response that opens a WebSocket. A session that makes `NodeSocket`s needs this as `on_request_end`."""
    if end.response.status == _SWITCHING_PROTOCOLS:
        _response.set(end.response)


class NodeSocket(aiohttp.ClientWebSocketResponse):
    """A WebSocket that shows the headers of its handshake, and reports parts of messages."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        response = _response.get()
        _response.set(None)
        assert response is not None, "the session calls note_response"
        self.handshake_headers: Mapping[str, str] = response.headers
        self._wire = None if response.connection is None else response.connection.transport

    def listen(self, on_bytes: Callable[[], None]) -> None:
        """Call `on_bytes` whenever bytes arrive, also in the middle of a message."""
        wire, self._wire = self._wire, None
        if wire is not None and not wire.is_closing():
            wire.set_protocol(_Tap(cast(asyncio.Protocol, wire.get_protocol()), on_bytes))


class _Tap(asyncio.Protocol):
    """Passes a transport's events on to `protocol`, and calls `on_bytes` before each piece of data."""

    __slots__ = ("_on_bytes", "_protocol")

    def __init__(self, protocol: asyncio.Protocol, on_bytes: Callable[[], None]) -> None:
        self._protocol = protocol
        self._on_bytes = on_bytes

    def data_received(self, data: bytes) -> None:
        self._on_bytes()
        self._protocol.data_received(data)

    def eof_received(self) -> bool | None:
        return self._protocol.eof_received()

    def connection_lost(self, exc: Exception | None) -> None:
        self._protocol.connection_lost(exc)

    def pause_writing(self) -> None:
        self._protocol.pause_writing()

    def resume_writing(self) -> None:
        self._protocol.resume_writing()
