"""A node answers a small request without waking the session's task. The task takes over whatever has to wait."""

import asyncio
from typing import Any

import aiohttp
import pytest

from quorumcache.core import messages as m
from quorumcache.net.serving.answers import Answers
from quorumcache.testing import LocalCluster
from tests.support.raw_session import open_session


async def test_a_small_read_needs_no_task_and_may_have_a_large_answer(monkeypatch: pytest.MonkeyPatch) -> None:
    in_task: list[bool] = []
    add = Answers.add

    def noting(answers: Answers, request: m.Request, reply: m.Reply | None) -> None:
        if type(request) is m.Read:
            in_task.append(asyncio.current_task() is not None)
        add(answers, request, reply)

    monkeypatch.setattr(Answers, "add", noting)
    async with LocalCluster(f=0, tls=False) as cluster:
        client = await cluster.client()
        for size in (1, 500_000) * 5:
            await client.set("k", bytes(size))
            assert await client.get("k") == bytes(size)
        assert cluster.node(0).server.sessions_broken_count == 0
    assert not all(in_task)


async def test_answers_wait_for_storage_although_sessions_share_its_future(monkeypatch: pytest.MonkeyPatch) -> None:
    async with LocalCluster(f=0, tls=False, op_time=30.0) as cluster:
        clients = [await cluster.client() for _ in range(3)]
        synced, waiting = asyncio.get_running_loop().create_future(), asyncio.Semaphore(0)

        def stored(answered: object = ()) -> Any:
            waiting.release()
            return synced

        monkeypatch.setattr(cluster.node(0), "stored", stored)
        reads = [asyncio.create_task(client.get("k")) for client in clients]
        for _ in reads:
            await waiting.acquire()
        assert not (await asyncio.wait(reads, timeout=0.02))[0]
        synced.set_result(None)
        assert await asyncio.gather(*reads) == [None] * 3
        assert cluster.node(0).server.sessions_broken_count == 0


async def test_a_stopping_node_does_not_wait_for_a_silent_client(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(aiohttp.web.WebSocketResponse.__init__.__kwdefaults__, "timeout", 3600.0)
    async with aiohttp.ClientSession() as http, LocalCluster(f=0, tls=False) as cluster:
        websocket, *_ = await open_session(http, cluster.configuration)
        async with asyncio.timeout(30):
            await cluster.node(0).server.stop()
        assert (await websocket.receive()).type is aiohttp.WSMsgType.CLOSE
