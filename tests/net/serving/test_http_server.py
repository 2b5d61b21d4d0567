"""A listener that has stopped serves nobody."""

import asyncio
import contextlib
import gc
import socket
import ssl

import pytest
from aiohttp import web

from quorumcache.net import tls
from quorumcache.net.serving.http_server import Listener
from quorumcache.wire.keys import SigningKey


async def test_a_connection_whose_tls_handshake_ends_after_the_stop_gets_no_answer() -> None:
    key = SigningKey.generate()
    listener = Listener("127.0.0.1", 0, context=tls.server_context(key, tls.certificate_of(key)))
    await listener.start(web.Application())
    trusting = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    trusting.check_hostname, trusting.verify_mode = False, ssl.CERT_NONE

    async def ask(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> bytes:
        with contextlib.suppress(ConnectionError), contextlib.closing(writer):
            await writer.start_tls(trusting)
            writer.write(b"GET / HTTP/1.0\r\n\r\n")
            return await reader.read()
        return b""

    late = await asyncio.open_connection("127.0.0.1", listener.port)
    assert b"404" in await ask(*await asyncio.open_connection("127.0.0.1", listener.port))
    await listener.stop()
    assert await ask(*late) == b""


async def test_a_connection_that_arrives_during_the_stop_leaks_no_socket(recwarn: pytest.WarningsRecorder) -> None:
    for iterations in range(5):
        listener = Listener("127.0.0.1", 0)
        await listener.start(web.Application())
        with socket.create_connection(("127.0.0.1", listener.port)):
            for _ in range(iterations):
                await asyncio.sleep(0)
            await listener.stop()
        await asyncio.sleep(0.01)
    gc.collect()
    assert not recwarn.list
