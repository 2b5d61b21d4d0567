"""Serves an aiohttp application on a socket, with limits on slow clients and with errors in JSON."""

import asyncio
import contextlib
import json
import logging
import os
import random
import socket
import ssl
from collections.abc import Callable
from functools import partial
from typing import Any, Final, cast

from aiohttp import web
from aiohttp.http import HttpProcessingError
from aiohttp.http_exceptions import BadStatusLine, InvalidURLError, LineTooLong

from quorumcache.net import tls
from quorumcache.net.serving import accept_queue
from quorumcache.net.serving.accepting import close_server, keep_alive
from quorumcache.net.serving.open_files import OpenFiles, descriptor_of, is_spare
from quorumcache.net.serving.paced_writes import PacedWrites
from quorumcache.net.serving.slow_clients import SlowPeers
from quorumcache.net.serving.stopping import drained

BACKLOG: Final = 512
SHUTDOWN_S_MAX: Final = 1.0
#: A connection has this long for its TLS handshake and the headers of its first request.
HEAD_S_MAX: Final = 10.0
#: How many connections that have not sent their first request may be open.
SILENT_MAX: Final = 512
#: Further connections are refused. A node has its own limits (admission.py).
CONNECTIONS_MAX: Final = 10_000
#: A server that is short of connections still answers these.
MONITORING_PATHS: Final = frozenset(("/healthz", "/readyz", "/metrics"))
KEEPALIVE_S_MAX: Final = 75.0
#: Messages above this size usually arrive in several parts.
LARGE_BYTES: Final = 64 << 10
#: On a slow link, a message of this size may hold up its client's ping.
PART_BYTES: Final = 8 << 10
#: A client counts as slow when it has left more than this unread.
REPLIES_BYTES_LEAST: Final = 256 << 10
#: The memory for the replies of all slow clients, and how long a client may read nothing of them.
REPLIES_BYTES_MAX: Final = 256 << 20
REPLIES_S_MAX: Final = 30.0

_log: Final = logging.getLogger("quorumcache.http")


def _is_ours(record: logging.LogRecord) -> bool:
    """Return whether to keep a log record of aiohttp: False for errors that a client's invalid request caused.

    Otherwise clients could fill the disk with log lines.
    """
    error = record.exc_info[1] if record.exc_info else None
    return not isinstance(error, HttpProcessingError | web.RequestPayloadError)


_log.addFilter(_is_ours)


class HttpConnection(web.RequestHandler):
    """An aiohttp connection that also reports slow clients, and answers invalid HTTP in JSON.

    If the connection carries a session, it counts the bytes since the last complete message, and calls `on_large` if
    they are many. aiohttp keeps the parts of a message in memory until its end, however long that takes.
    """

    __slots__ = (
        "_accepts",
        "_slow",
        "_undelivered_bytes",
        "_wire",
        "_writes",
        "answering_count",
        "client",
        "is_admitted",
        "is_unwanted",
        "on_event",
        "on_large",
        "on_part",
        "received_bytes",
        "unread_bytes",
    )

    def __init__(self, server: web.Server, slow: SlowPeers[HttpConnection], accepts: _Accepts, **options: Any) -> None:
        super().__init__(server, loop=asyncio.get_running_loop(), **options)
        self._slow = slow
        self._accepts = accepts
        #: The requests that have begun, and whose answers are not written yet.
        self.answering_count = 0
        #: Whether the server has found room for this client.
        self.is_admitted = False
        self._wire: asyncio.Transport | None = None
        self._writes: PacedWrites | None = None
        self.received_bytes = self.unread_bytes = self._undelivered_bytes = 0
        #: Set to close a connection that is still in its TLS handshake, and so has no transport yet.
        self.is_unwanted = False
        #: The key that the session's client has proven; empty until then, and for clients without a key.
        self.client = b""
        self.on_large: Callable[[HttpConnection], None] | None = None
        #: Called for each part of a message, from `PART_BYTES` on.
        self.on_part: Callable[[], None] | None = None
        #: Called when aiohttp has taken the bytes that arrived, and when the connection has ended.
        self.on_event: Callable[[], None] | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # Keep the transport here, because aiohttp forgets it while replies may still be unsent.
        self._wire = cast(asyncio.Transport, transport)
        self._writes = PacedWrites(self._wire)
        self._wire.set_write_buffer_limits(high=REPLIES_BYTES_LEAST)
        super().connection_made(transport)
        if self.is_unwanted:
            self.abort()
        else:
            self._accepts.enter(self, self._wire)

    def connection_lost(self, exc: BaseException | None) -> None:
        if self._writes is not None:
            self._writes.discard()
        self._wire = self._writes = None
        self._slow.remove(self)
        self._accepts.leave(self)
        super().connection_lost(exc)
        if self.on_event is not None:
            self.on_event()

    def data_received(self, data: bytes) -> None:
        self.received_bytes += len(data)
        self.unread_bytes += len(data)
        if self.unread_bytes > LARGE_BYTES and self.on_large is not None:
            self.on_large(self)
        if self.unread_bytes > PART_BYTES and self.on_part is not None:
            self.on_part()
        super().data_received(data)
        if self.on_event is not None:
            self.on_event()

    def count_request(self) -> None:
        """Count the running request. aiohttp gives it a task, which also writes the answer."""

        def end(_task: object) -> None:
            self.answering_count -= 1

        task = asyncio.current_task()
        assert task is not None
        self.answering_count += 1
        task.add_done_callback(end)

    async def prepare_paced(self, websocket: web.WebSocketResponse, request: web.BaseRequest) -> None:
        """Prepare `websocket` so that it sends large messages in pieces.

        A WebSocket keeps the transport that its connection has during `prepare`. aiohttp does not promise that, so
        tests/net/test_aiohttp.py checks it.
        """
        if self.transport is not None:
            self.transport = cast(asyncio.Transport, self._writes)
        try:
            await websocket.prepare(request)
        finally:
            if self.transport is not None:
                self.transport = self._wire

    def pause_writing(self) -> None:
        if (writes := self._writes) is not None:
            writes.is_paused = True
            if not self.writing_paused:
                super().pause_writing()
                self._undelivered_bytes = writes.undelivered_bytes
                self._slow.add(self, writes.unsent_bytes)

    def has_read_more(self) -> bool:
        """Return whether the client has read something since it became slow, or since the last call."""
        if self._writes is None:
            return False
        before_bytes, self._undelivered_bytes = self._undelivered_bytes, self._writes.undelivered_bytes
        return self._undelivered_bytes < before_bytes

    def resume_writing(self) -> None:
        if (writes := self._writes) is not None:
            writes.resume()
            if self.writing_paused and not writes.is_paused:
                self._slow.remove(self)
                super().resume_writing()

    def abort(self) -> None:
        """Close the connection at once. Replies that were not read are lost."""
        if self._wire is not None:
            self._wire.abort()

    def handle_error(
        self,
        request: web.BaseRequest,
        status: int = 500,
        exc: BaseException | None = None,
        message: str | None = None,
    ) -> web.StreamResponse:
        """Return the answer to a request that is invalid or that failed because of a bug. Bugs are logged."""
        super().handle_error(request, status, exc, message)
        if status >= 500:
            answer = error(status, "internal_error", "the server failed because of a bug: see its log")
        elif isinstance(exc, LineTooLong):
            words = f"the address or a header has more than {self.max_line_size} bytes: make it shorter"
            answer = error(status, "bad_request", words)
        elif isinstance(exc, BadStatusLine | InvalidURLError):
            words = "the request's first line is invalid: write a space in an address as %20, and é as %C3%A9"
            answer = error(status, "bad_request", words)
        else:
            answer = error(
                status, "bad_request", f"this is not a valid HTTP request: {' '.join((message or '').split())}"
            )
        answer.force_close()
        return answer


def error(status: int, name: str, detail: str) -> web.Response:
    """Return an error in JSON: `name` for programs, and `detail`, which tells people what to do."""
    headers = {"Retry-After": "1"} if status == 503 else None
    return web.json_response({"error": name, "detail": detail}, status=status, headers=headers, dumps=_dumps)


def _bytes_of_refusal(detail: str) -> bytes:
    """Return a whole response for a client whose request is not read."""
    body = _dumps({"error": "busy", "detail": detail}).encode()
    head = "HTTP/1.1 503 Service Unavailable\r\nRetry-After: 1\r\nConnection: close\r\nContent-Type: application/json"
    return f"{head}\r\nContent-Length: {len(body)}\r\n\r\n".encode() + body


def _dumps(value: object) -> str:
    return json.dumps(value) + "\n"


class _Accepts:
    """Makes the handler of each connection, and closes connections that send no request.

    They are closed after `HEAD_S_MAX`, or earlier if there are too many. aiohttp itself would wait for
    `KEEPALIVE_S_MAX`. With `for_sessions`, connections that open no session are closed too.
    """

    def __init__(self, server: web.Server, open_files: OpenFiles, *, for_sessions: bool) -> None:
        self._server = server
        self._open_files = open_files
        self._open: set[HttpConnection] = set()
        self._is_draining = False
        self._for_sessions = for_sessions
        self._answer = server.request_handler
        server.request_handler = self._handle
        self._slow = SlowPeers[HttpConnection](
            REPLIES_BYTES_MAX, REPLIES_S_MAX, HttpConnection.abort, has_advanced=HttpConnection.has_read_more
        )
        self._silent: dict[web.RequestHandler, asyncio.TimerHandle] = {}

    def __call__(self) -> web.RequestHandler:
        handler = HttpConnection(
            self._server,
            self._slow,
            self,
            logger=_log,
            access_log=None,
            keepalive_timeout=KEEPALIVE_S_MAX,
            auto_decompress=False,
        )
        while len(self._silent) >= SILENT_MAX:
            self._end(next(iter(self._silent)))
        self._silent[handler] = asyncio.get_running_loop().call_later(HEAD_S_MAX, self._end, handler)
        return handler

    def enter(self, connection: HttpConnection, transport: asyncio.Transport) -> None:
        """Take a new connection, or close it at once if it has a reserved descriptor."""
        self._open.add(connection)
        keep_alive(transport.get_extra_info("socket"))
        if why := self._open_files.urgent_refusal(descriptor_of(transport)):
            transport.write(_bytes_of_refusal(why))
            transport.close()

    def leave(self, connection: HttpConnection) -> None:
        """Forget a connection that has ended."""
        self._open.discard(connection)
        self._forget(connection)

    def close_idle(self) -> int:
        """Take no further request, and close the connections that have their answers. Return how many are open."""
        self._is_draining = True
        for connection in list(self._open):
            if not connection.answering_count:
                connection.force_close()
        return len(self._open)

    async def _handle(self, request: web.BaseRequest) -> web.StreamResponse:
        """Answer a request.

        The first request cancels the connection's `HEAD_S_MAX` timer, unless the connection has to open a session.
        """
        if self._for_sessions:
            return await self._answer_in_json(request)
        connection = cast(HttpConnection, request.protocol)
        connection.count_request()
        self._forget(connection)
        refusal = self._refusal(connection, request)
        answer = await self._answer_in_json(request) if refusal is None else refusal
        # A client that waits for "100 Continue" may never send its body. Its next request would be taken for that.
        may_omit_body = "Expect" in request.headers and not request.content.is_eof()
        if self._is_draining or may_omit_body or not connection.is_admitted:
            answer.force_close()
        return answer

    def _refusal(self, connection: HttpConnection, request: web.BaseRequest) -> web.Response | None:
        files = self._open_files
        if self._is_draining:
            return error(503, "unavailable", f"the {files.who} stops, so nothing was done: try again")
        if connection.is_admitted:
            return None
        descriptor = descriptor_of(request.transport)
        is_crowded = len(self._open) > CONNECTIONS_MAX
        connection.is_admitted = not (is_crowded or is_spare(descriptor))
        if connection.is_admitted or request.path in MONITORING_PATHS:
            return None
        too_many = f"the {files.who} has {CONNECTIONS_MAX} connections: close unused ones"
        return error(503, "busy", files.refusal(descriptor) or files.refuse(too_many))

    async def _answer_in_json(self, request: web.BaseRequest) -> web.StreamResponse:
        try:
            return await self._answer(request)
        except web.HTTPException as cause:  # aiohttp would answer in plain text.
            answer = error(cause.status, "bad_request", cause.text or cause.reason)
            if cause.keep_alive is False:
                answer.force_close()
            return answer

    def stop(self) -> None:
        """Close connections that are still in their TLS handshake. aiohttp does not know them yet."""
        for handler, timer in self._silent.items():
            timer.cancel()
            cast(HttpConnection, handler).is_unwanted = True
        self._silent.clear()

    def _forget(self, handler: web.RequestHandler) -> None:
        if (timer := self._silent.pop(handler, None)) is not None:
            timer.cancel()

    def _end(self, handler: web.RequestHandler) -> None:
        self._forget(handler)
        has_session = isinstance(handler, HttpConnection) and handler.on_large is not None
        if not has_session and handler.transport is not None:
            handler.transport.abort()


class Listener:
    """Listens at `host:port` for an application, over TLS if `context` is given.

    With port 0, the system chooses a free port, and `port` has its number after `start`. With `for_sessions`, only
    connections that carry sessions may stay open. The listeners of one process share their `open_files`.
    """

    def __init__(
        self,
        host: str,
        port: int,
        *,
        context: ssl.SSLContext | None = None,
        for_sessions: bool = False,
        open_files: OpenFiles | None = None,
    ) -> None:
        self.open_files = open_files or OpenFiles("server")
        self.host = host
        self.port = port
        #: The IP addresses that `host` stood for at the start.
        self.bound: list[str] = []
        self._context = context
        self._for_sessions = for_sessions
        self._runner: web.AppRunner | None = None
        self._server: asyncio.Server | accept_queue.AcceptQueue | None = None
        self._accepts: _Accepts | None = None

    async def start(self, app: web.Application) -> None:
        """Start to listen. Raises OSError if the address is not available."""
        runner = web.AppRunner(app, shutdown_timeout=SHUTDOWN_S_MAX)
        await runner.setup()
        assert runner.server is not None
        self._accepts = _Accepts(runner.server, self.open_files, for_sessions=self._for_sessions)
        try:
            self._server = await self._listen(self._accepts)
        except OSError:
            await runner.cleanup()
            raise
        self._runner = runner

    async def _listen(self, accepts: _Accepts) -> asyncio.Server | accept_queue.AcceptQueue:
        loop = asyncio.get_running_loop()
        options: dict[str, Any] = {"ssl": self._context}
        if self._context is not None:
            # aiohttp's own site classes cannot limit the time that TLS takes to begin and to end.
            options.update(ssl_handshake_timeout=tls.HANDSHAKE_S_MAX, ssl_shutdown_timeout=tls.SHUTDOWN_S_MAX)
        has_accept_queue = self._for_sessions and self._context is not None and accept_queue.IS_SUPPORTED
        server = await loop.create_server(
            accepts,
            self.host,
            self.port,
            backlog=BACKLOG,
            reuse_address=True,
            start_serving=not has_accept_queue,
            **options,
        )
        self.port = server.sockets[0].getsockname()[1]
        self.bound = [each.getsockname()[0] for each in server.sockets]
        if not has_accept_queue:
            return server
        # The server has only bound the addresses of the host. The accept queue takes them over.
        with contextlib.closing(server), contextlib.ExitStack() as on_failure:
            listening = [on_failure.enter_context(bound.dup()) for bound in server.sockets]
            for each in listening:
                each.listen(BACKLOG)
            on_failure.pop_all()
        shake_hands = partial(loop.connect_accepted_socket, accepts, **options)
        return accept_queue.AcceptQueue(listening, shake_hands, self.open_files)

    async def drain(self) -> int:
        """Take no further request, and wait for the answers to the begun ones. Return how many clients still wait."""
        await self.stop_accepting()
        return 0 if self._accepts is None else await drained(self._accepts.close_idle)

    async def stop_accepting(self) -> None:
        """Stop listening. Open connections stay."""
        server = self._server
        self._server = None
        if isinstance(server, accept_queue.AcceptQueue):
            await server.stop()
        elif server is not None:
            await close_server(server)
        if self._accepts is not None:
            self._accepts.stop()

    async def stop(self) -> None:
        """Stop listening. Open requests have `SHUTDOWN_S_MAX` to end."""
        runner = self._runner
        self._runner = None
        if runner is not None:
            await self.stop_accepting()
            await runner.cleanup()


def free_ports(count: int) -> list[int]:
    """Return ports of the loopback interface on which nothing listens.

    The environment variable QUORUMCACHE_PORTS=20000-20999 limits the choice, so that test runs on one machine keep
    apart.
    """
    first, _, last = os.environ.get("QUORUMCACHE_PORTS", "0-0").partition("-")
    wanted = range(int(first), int(last) + 1)
    with contextlib.ExitStack() as stack:
        taken: list[int] = []
        for port in random.sample(wanted, len(wanted)) if wanted[0] else [0] * count:
            each = stack.enter_context(socket.socket())
            with contextlib.suppress(OSError):  # The port is taken: try the next one.
                each.bind(("127.0.0.1", port))
                taken.append(each.getsockname()[1])
            if len(taken) == count:
                break
        return taken
