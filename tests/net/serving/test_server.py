"""Clients' behaviour causes no errors in a node's log and no leaks in its memory."""

import asyncio
import gc

import aiohttp
import pytest
from aiohttp import web

from quorumcache.testing import LocalCluster
from tests.support.raw_session import websocket_to


async def test_a_client_that_leaves_before_its_session_opens_leaves_no_traceback(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Many clients leave early when the cluster moves to another epoch. It must not fill the log with errors."""
    prepare = web.WebSocketResponse.prepare

    async def too_late(websocket: web.WebSocketResponse, request: web.Request) -> object:
        assert request.transport is not None
        request.transport.abort()
        return await prepare(websocket, request)

    async with LocalCluster() as cluster, aiohttp.ClientSession() as http:
        with monkeypatch.context() as patch:
            patch.setattr(web.WebSocketResponse, "prepare", too_late)
            with pytest.raises(aiohttp.ClientError):
                await websocket_to(http, cluster.configuration)
        await (await websocket_to(http, cluster.configuration))[0].close()
    assert not [record.getMessage() for record in caplog.records if record.levelname in ("ERROR", "CRITICAL")]


async def test_sessions_that_are_over_are_freed_without_the_collector() -> None:
    """Python's garbage collector runs rarely in a node, and each session with TLS holds about 60 KiB."""

    def count() -> int:
        return sum(isinstance(each, web.WebSocketResponse | web.RequestHandler) for each in gc.get_objects())

    async with LocalCluster(f=0) as cluster:  # Peers would open sessions of their own meanwhile.
        async with await cluster.client():
            pass
        gc.collect()
        before = count()
        gc.disable()
        try:
            for _ in range(5):
                async with await cluster.client():
                    pass
            async with asyncio.timeout(2):  # A timer of the listener must not keep them either.
                while count() > before:  # noqa: ASYNC110 - there is no event for a closed connection
                    await asyncio.sleep(0.05)
        finally:
            gc.enable()


async def test_attempts_to_reach_a_dead_peer_are_freed_without_the_collector() -> None:
    def count() -> int:
        return sum(type(each) is ConnectionRefusedError for each in gc.get_objects())

    async with LocalCluster(tls=False) as cluster:
        gc.collect()
        gc.disable()
        try:
            before = count()
            await cluster.kill(3)
            await asyncio.sleep(10)
            assert count() < before + 15  # Some attempts may be under way.
        finally:
            gc.enable()
