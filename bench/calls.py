"""The kinds of calls that `python -m bench overload` makes, and cheap clients for the two gateways."""

import asyncio
import random
import re
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from functools import partial
from multiprocessing.connection import Connection
from typing import Any, Final

import aiohttp

from bench.hotpath import VALUE
from bench.load import DRAIN_S, Call, NotSent
from quorumcache.client import Client
from quorumcache.core.config import SignedConfiguration
from quorumcache.errors import OutcomeUnknown, QuorumCacheError, Unavailable
from quorumcache.gateway.http import HttpGateway
from quorumcache.gateway.redis import RedisGateway, Settings
from quorumcache.node.garbage_collection import collect_seldom, freeze_existing_objects
from quorumcache.wire.keys import SigningKey

KEYS: Final = 50_000
READ_KEYS: Final = 1000
COLLECTIONS: Final = 200
BULK_KEYS: Final = 50
#: All large values together fit into a node's memory.
LARGE_KEYS: Final = 50
LARGE_VALUE: Final = random.randbytes(1_200_000)
#: With this many for each, 64 clients have more connections than the HTTP gateway serves at a time.
HTTP_CONNECTIONS: Final = 6
UNSENT_BYTES_MAX: Final = 64 << 10
_ERRORS: Final[dict[bytes, type[QuorumCacheError]]] = {
    b"-LOADING": Unavailable,
    b"-UNAVAILABLE": Unavailable,
    b"-OUTCOMEUNKNOWN": OutcomeUnknown,
    b"503": Unavailable,
    b"504": OutcomeUnknown,
}


def any_key(count: int = KEYS) -> str:
    return f"key:{random.randrange(count)}"


async def _transact(client: Client) -> None:
    keys = [any_key(), any_key()]

    async def change(transaction: Any) -> None:
        await transaction.get_many(keys)
        for key in keys:
            transaction.set(key, VALUE)

    await client.transact(change)


#: The namespace and the call of each kind.
LIBRARY_CALLS: Final[dict[str, tuple[str, Callable[[Client], Awaitable[object]]]]] = {
    "get": ("default", lambda client: client.get(any_key(READ_KEYS), strict=True)),
    "set": ("default", lambda client: client.set(any_key(), VALUE)),
    "incr": ("exact", lambda client: client.incr(any_key())),
    "counters": ("counters", lambda client: client.counter(any_key(COLLECTIONS)).add()),
    "members": ("sets", lambda client: client.set_(any_key(COLLECTIONS)).add(any_key(1000))),
    "transactions": ("exact", _transact),
    "large": ("default", lambda client: client.set(any_key(LARGE_KEYS), LARGE_VALUE)),
    "set_many": ("default", lambda client: client.set_many({any_key(): VALUE for _ in range(BULK_KEYS)})),
}


async def library_call(kind: str, signed: SignedConfiguration, seed: bytes, stack: AsyncExitStack, number: int) -> Call:
    """Connect a Python client for one of `LIBRARY_CALLS`."""
    namespace, call = LIBRARY_CALLS[kind]
    client = await stack.enter_async_context(Client(signed, key=SigningKey(seed), namespace=namespace))
    if kind == "get" and number == 0:
        await client.set_many({f"key:{each}": VALUE for each in range(READ_KEYS)})
    return partial(call, client)


class _RedisPipeline(asyncio.Protocol):
    """Sends `SET` without waiting for earlier replies. The commands of one loop iteration leave together."""

    transport: asyncio.Transport

    def __init__(self) -> None:
        self._replies = deque[asyncio.Future[bytes]]()
        self._unsent: list[bytes] = []
        self._unread = b""

    async def set(self) -> None:
        if self.transport.is_closing():
            raise ConnectionError("the gateway has closed the connection")
        if self.transport.get_write_buffer_size() > UNSENT_BYTES_MAX:
            raise NotSent
        loop, key = asyncio.get_running_loop(), any_key().encode()
        if not self._unsent:
            loop.call_soon(self._send)
        self._unsent.append(b"*3\r\n$3\r\nSET\r\n$%d\r\n%b\r\n$%d\r\n%b\r\n" % (len(key), key, len(VALUE), VALUE))
        self._replies.append(reply := loop.create_future())
        if (line := await reply) != b"+OK":
            raise _ERRORS.get(line.partition(b" ")[0], QuorumCacheError)(line.decode())

    def _send(self) -> None:
        if not self.transport.is_closing():
            self.transport.write(b"".join(self._unsent))
        self._unsent.clear()

    def data_received(self, data: bytes) -> None:
        *lines, self._unread = (self._unread + data).split(b"\r\n")
        for line in lines:
            if not (reply := self._replies.popleft()).cancelled():
                reply.set_result(line)

    def connection_lost(self, exc: Exception | None) -> None:
        for reply in self._replies:
            if not reply.cancelled():
                reply.set_exception(OutcomeUnknown("the gateway has closed the connection"))


async def redis_call(port: int, stack: AsyncExitStack, _number: int) -> Call:
    """Open one connection to the Redis gateway."""
    transport, pipeline = await asyncio.get_running_loop().create_connection(_RedisPipeline, "127.0.0.1", port)
    pipeline.transport = transport
    stack.callback(transport.close)
    return pipeline.set


async def http_call(port: int, stack: AsyncExitStack, _number: int) -> Call:
    """Return a `PUT` that raises NotSent while all of its `HTTP_CONNECTIONS` connections are busy."""
    idle: list[tuple[asyncio.StreamReader, asyncio.StreamWriter]] = []
    places = asyncio.Semaphore(HTTP_CONNECTIONS)
    stack.callback(lambda: [writer.close() for _, writer in idle])
    request = b"PUT /v1/default/%b HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: %d\r\n\r\n%b"

    async def exchange() -> tuple[bytes, bytes]:
        while idle and idle[-1][0].at_eof():
            idle.pop()[1].close()
        reader, writer = idle.pop() if idle else await asyncio.open_connection("127.0.0.1", port)
        try:
            writer.write(request % (any_key().encode(), len(VALUE), VALUE))
            head = await reader.readuntil(b"\r\n\r\n")
            length = re.search(rb"Content-Length: (\d+)", head)
            body = await reader.readexactly(int(length[1])) if length else b""
        except BaseException:
            writer.close()
            raise
        idle.append((reader, writer))
        return head.split(b" ", 2)[1], body

    async def put() -> None:
        if places.locked():
            raise NotSent
        try:
            async with places:
                status, body = await exchange()
        except (asyncio.IncompleteReadError, ConnectionResetError) as error:
            raise OutcomeUnknown("the gateway has closed the connection") from error
        if status != b"204":
            raise _ERRORS.get(status, QuorumCacheError)(body.decode().strip())

    return put


GATEWAY_CALLS: Final = {"redis": redis_call, "http": http_call}


def gateway_of(kind: str, client: Client) -> RedisGateway | HttpGateway:
    """Return a gateway with default settings, for a free port."""
    return RedisGateway(client, Settings(port=0)) if kind == "redis" else HttpGateway(client, host="127.0.0.1", port=0)


async def serve_gateway(kind: str, signed: SignedConfiguration, seed: bytes, pipe: Connection) -> None:
    """Run a gateway, and send its port."""
    collect_seldom()
    async with Client(signed, key=SigningKey(seed)) as client:
        gateway = gateway_of(kind, client)
        await gateway.start()
        freeze_existing_objects()
        pipe.send(gateway.port)
        await asyncio.to_thread(pipe.recv)


async def probe_call(path: str, signed: SignedConfiguration, stack: AsyncExitStack, _number: int) -> Call:
    """Return a `GET` of `path` at any node. Each opens a connection, as a health check does."""
    connector = aiohttp.TCPConnector(ssl=False, force_close=True)  # No authority has signed a node's certificate.
    session = aiohttp.ClientSession(connector=connector, timeout=aiohttp.ClientTimeout(DRAIN_S), raise_for_status=True)
    await stack.enter_async_context(session)
    scheme = "https" if signed.configuration.tls else "http"

    async def probe() -> None:
        try:
            async with session.get(f"{scheme}://{random.choice(signed.configuration.nodes).address}{path}") as reply:
                await reply.read()
        except aiohttp.ClientError as error:
            raise ConnectionError(str(error)) from error

    return probe
