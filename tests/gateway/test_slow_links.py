"""The HTTP gateway's time limits are for clients that make no progress."""

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import aclosing, closing, suppress

import aiohttp
import pytest

from quorumcache.client import Client
from quorumcache.gateway import requests
from quorumcache.gateway.http import HttpGateway
from quorumcache.net.serving import http_server
from quorumcache.testing import LocalCluster


@pytest.fixture
async def served(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[tuple[Client, int]]:
    monkeypatch.setattr(http_server, "REPLIES_S_MAX", 0.5)
    monkeypatch.setattr(requests, "UPLOAD_S_MAX", 0.5)
    async with LocalCluster(f=0, tls=False) as cluster, await cluster.client() as client:
        gateway = HttpGateway(client, host="127.0.0.1", port=0)
        await gateway.start()
        yield client, gateway.port
        await gateway.stop()


@pytest.mark.parametrize(("pause_s", "is_whole"), [(0, True), (1.2, False)])
async def test_a_download_is_cut_only_if_it_stalls(served: tuple[Client, int], pause_s: float, is_whole: bool) -> None:
    client, port = served
    await client.set("k", bytes(size := 12_000_000))
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    received = 0
    with closing(writer), suppress(ConnectionError, asyncio.IncompleteReadError):
        writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 256 << 10)
        writer.write(b"GET /v1/default/k HTTP/1.1\r\nHost: localhost\r\n\r\n")
        assert b" 200 " in await reader.readuntil(b"\r\n\r\n")
        await asyncio.sleep(pause_s)
        while received < size:
            received += len(await reader.readexactly(500_000))
            await asyncio.sleep(0.08)
    assert (received == size) == is_whole


@pytest.mark.parametrize(("part_bytes", "status"), [(40_000, 204), (100, 408)])
async def test_an_upload_is_refused_only_if_it_trickles(
    served: tuple[Client, int], part_bytes: int, status: int
) -> None:
    async def parts() -> AsyncIterator[bytes]:
        for _ in range(15):
            yield bytes(part_bytes)
            await asyncio.sleep(0.1)

    client, port = served
    url = f"http://127.0.0.1:{port}/v1/default/k"
    async with aclosing(parts()) as body, aiohttp.request("PUT", url, data=body) as response:
        assert response.status == status
    assert await client.get("k") == (bytes(15 * part_bytes) if status == 204 else None)
