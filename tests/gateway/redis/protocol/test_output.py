"""The limits on unread replies hold with and without TLS, and spare a client that keeps reading.

The virtual clock does not jump while a socket is full, so the longer tests are marked thorough.
"""

import asyncio
import gc
import socket
import ssl
import sys
import tracemalloc
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from typing import Any

import pytest

from quorumcache.gateway.redis import RedisGateway
from quorumcache.net import tls
from quorumcache.testing import LocalCluster
from quorumcache.wire.keys import SigningKey
from tests.support.redis_gateway import serving

MIB = 1 << 20
#: More than the system's buffers take. The string has only zeros, so it needs no pages on the node.
SIZE = 12 * MIB
GET = b"GET big\r\n"
REPLY = b"$%d\r\n%b\r\n" % (SIZE, bytes(SIZE))
with_and_without_tls = pytest.mark.parametrize("is_tls", [False, True], ids=["plain", "tls"])


@asynccontextmanager
async def asking(gateway: RedisGateway, request: bytes) -> AsyncIterator[tuple[asyncio.StreamReader, Any]]:
    """Yield a connection that has sent `request`, and keeps little unread data."""
    options: dict[str, Any] = {}
    if gateway.tls is not None:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        options = {"ssl": context, "server_hostname": ""}
    link = socket.socket()
    link.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 64 << 10)
    link.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    link.connect(("127.0.0.1", gateway.port))
    reader, writer = await asyncio.open_connection(sock=link, **options)
    writer.write(request)
    try:
        yield reader, writer
    finally:
        writer.transport.abort()
        await asyncio.sleep(0.01)


@asynccontextmanager
async def with_big_string(is_tls: bool, **settings: Any) -> AsyncIterator[RedisGateway]:
    key = SigningKey.generate()
    context = tls.server_context(key, tls.certificate_of(key)) if is_tls else None
    async with (
        LocalCluster(f=0, tls=False) as cluster,
        serving(await cluster.client(), tls=context, **settings) as gateway,
    ):
        async with asking(gateway, b"SETBIT big %d 0\r\n" % (8 * SIZE - 1)) as (reader, _):
            assert await reader.readline() == b":0\r\n"
        yield gateway


@contextmanager
def tracing_memory() -> Iterator[None]:
    gc.disable()
    tracemalloc.start()
    try:
        yield
    finally:
        tracemalloc.stop()
        gc.enable()


@with_and_without_tls
@pytest.mark.parametrize("request_", [GET, pytest.param(GET + b"QUIT\r\n", marks=pytest.mark.thorough)])
async def test_a_client_that_reads_nothing_loses_its_connection(is_tls: bool, request_: bytes) -> None:
    async with with_big_string(is_tls, output_s_max=0.4) as gateway, asking(gateway, request_):
        await asyncio.sleep(0.2)
        assert len(gateway.connections) == 1
        assert gateway.slow.held_bytes > SIZE // 3
        await asyncio.sleep(3)
        assert (len(gateway.connections), gateway.slow.held_bytes) == (0, 0)


@pytest.mark.thorough
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells how much a peer has received")
@with_and_without_tls
async def test_a_client_that_reads_slowly_gets_its_whole_reply(is_tls: bool) -> None:
    """It reads 640 KiB in each period. The system takes no further data for more than a period."""
    async with with_big_string(is_tls, output_s_max=2.0) as gateway, asking(gateway, GET) as (reader, _):
        received = b""
        for _ in range(20):
            received += await reader.readexactly(64 << 10)
            await asyncio.sleep(0.2)
        assert received + await reader.readexactly(len(REPLY) - len(received)) == REPLY


@pytest.mark.thorough
@pytest.mark.parametrize(("is_tls", "end"), [(False, "quit"), (True, "quit"), (False, "eof"), (False, "stop")])
async def test_a_connection_ends_only_after_its_large_reply(is_tls: bool, end: str) -> None:
    last_request, last_reply = (b"QUIT\r\n", b"+OK\r\n") if end == "quit" else (b"", b"")
    async with with_big_string(is_tls) as gateway, asking(gateway, GET + last_request) as (reader, writer):
        await asyncio.sleep(0.2)
        if end == "eof":
            writer.write_eof()
        elif end == "stop":
            next(iter(gateway.connections)).finish()
        await asyncio.sleep(1.2)  # TLS has one second for its end.
        assert await reader.read() == REPLY + last_reply


@pytest.mark.thorough
@with_and_without_tls
async def test_stalled_readers_of_a_string_of_zeros_share_one_limit(is_tls: bool) -> None:
    async with with_big_string(is_tls, replies_bytes_max=MIB) as gateway, AsyncExitStack() as stack:
        writers = [(await stack.enter_async_context(asking(gateway, b"")))[1] for _ in range(5)]
        with tracing_memory():
            for writer in writers:
                writer.write(GET)
            await asyncio.sleep(15)
            assert tracemalloc.get_traced_memory()[1] < 4 * SIZE
        assert (len(gateway.connections), gateway.slow.ended_count) == (0, 5)


async def test_quit_over_tls_logs_no_error(caplog: pytest.LogCaptureFixture) -> None:
    async with with_big_string(is_tls=True) as gateway, asking(gateway, b"QUIT\r\n") as (reader, _):
        assert await reader.read() == b"+OK\r\n"
        await asyncio.sleep(2)
        assert not gateway.connections
    assert not caplog.records


async def test_an_ended_connection_frees_its_unfinished_request() -> None:
    async with with_big_string(is_tls=False) as gateway:
        with tracing_memory():
            async with asking(gateway, b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n" + REPLY[:-9]) as (_, writer):
                await writer.drain()
                await asyncio.sleep(1)
                assert gateway.held_bytes > SIZE // 2
            assert tracemalloc.get_traced_memory()[0] < SIZE // 4


@pytest.mark.thorough
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells what waits in the kernel")
@pytest.mark.parametrize("end", ["quit", "stop"])
async def test_tls_keeps_the_last_replies_for_a_client_that_pauses(end: str) -> None:
    """The reply is too small to pause the transport, and too large for the kernel."""
    size = 800_000
    requests = b"GETRANGE big 1 %d\r\nINCR visits\r\n" % size + b"QUIT\r\n" * (end == "quit")
    replies = b"$%d\r\n%b\r\n:1\r\n" % (size, bytes(size)) + b"+OK\r\n" * (end == "quit")
    async with with_big_string(is_tls=True) as gateway, asking(gateway, b"") as (reader, writer):
        await asyncio.sleep(0.1)
        (connection,) = gateway.connections
        connection._transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 64 << 10)
        writer.transport._ssl_protocol._transport.pause_reading()
        writer.write(requests)
        await asyncio.sleep(0.2)
        stop = asyncio.create_task(gateway.drain() if end == "stop" else asyncio.sleep(0, 0))
        await asyncio.sleep(2.5)
        writer.transport._ssl_protocol._transport.resume_reading()
        assert await reader.read() == replies
        assert await stop == 0
