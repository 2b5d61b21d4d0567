"""A session stays open while its peer answers pings, and ends when the peer has gone silent."""

import asyncio

import pytest

from quorumcache.net import pings
from quorumcache.net.dialing import liveness
from quorumcache.net.dialing.peers import open_http
from quorumcache.net.serving.server import NodeServer
from quorumcache.testing import LocalCluster
from tests.support.raw_session import open_session


@pytest.fixture(autouse=True)
def _frequent_pings(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pings, "IDLE_S", 0.1)
    monkeypatch.setattr(liveness, "LOOK_EVERY_S", 0.05)


async def test_an_idle_session_stays_open_while_pings_are_answered(monkeypatch: pytest.MonkeyPatch) -> None:
    enough, took = asyncio.Event(), pings.Pings.took

    async def counting(self: pings.Pings, *arguments: object) -> bool:
        is_ping = await took(self, *arguments)
        if self.total_count >= 4:
            enough.set()
        return is_ping

    monkeypatch.setattr(pings.Pings, "took", counting)
    async with LocalCluster(f=0) as cluster, await cluster.client() as client, asyncio.timeout(20):
        await enough.wait()
        assert not client.unreachable


async def test_a_node_ends_the_session_of_a_silent_client(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pings, "PONG_S_MAX", 0.1)
    async with LocalCluster(f=0) as cluster, open_http() as http, asyncio.timeout(20):
        websocket, _ = await open_session(http, cluster.configuration)
        websocket._autoping = False
        kinds = [message.type.name async for message in websocket]
        assert kinds[0] == "PING"
        assert websocket.closed


async def test_a_client_ends_the_session_with_a_silent_node(monkeypatch: pytest.MonkeyPatch) -> None:
    async def hang(*_: object, **__: object) -> None:
        await over.wait()

    over = asyncio.Event()
    monkeypatch.setattr(pings, "PONG_S_MAX", 0.1)
    monkeypatch.setattr(NodeServer, "_serve", hang)
    async with LocalCluster(f=0) as cluster, await cluster.client() as client, asyncio.timeout(20):
        while not client.unreachable:
            client._engine.changed.clear()
            await client._engine.changed.wait()
        assert list(client.unreachable.values()) == ["the node did not answer a ping"]
        over.set()
