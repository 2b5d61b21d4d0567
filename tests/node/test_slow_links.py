"""Nodes catch up over slow links, and their checks of peers take a small share (§7, §8, §16). All times are virtual."""

import asyncio
import logging

import pytest

from quorumcache.core.messages import Read
from quorumcache.net.serving import http_server
from quorumcache.node import peer_checks
from quorumcache.testing import LocalCluster
from quorumcache.wire import codec
from tests.support.slow_links import Wire, behind, load, values_of


@pytest.mark.parametrize(
    ("storage", "count", "size_bytes", "copies_max"),
    [
        ("memory", 1, 1_000_000, 3.3),
        ("sqlite", 12, 200_000, 1.3),
        pytest.param("memory", 6, 1_000_000, 3.3, marks=pytest.mark.slow),
    ],
)
async def test_a_node_catches_up_without_repeated_downloads_and_logs_it(
    storage: str,
    count: int,
    size_bytes: int,
    copies_max: float,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """An empty node needs a copy from each peer, and one that returns needs one in all."""
    monkeypatch.setattr(peer_checks.PeerChecks, "round", lambda _self: None)  # Checks would bring entries too.
    caplog.set_level(logging.INFO, "quorumcache.node")
    bytes_max = copies_max * count * size_bytes
    async with LocalCluster(shards=4, storage=storage, tls=False) as cluster:
        await cluster.kill(3)
        await load(cluster, values_of(count, size_bytes))
        await asyncio.sleep(6)
        async with behind(cluster, [wire := Wire(1)] * 3), asyncio.timeout(20 + bytes_max * 8e-6):
            await cluster.restart(3)
            while (await cluster.status(3))["entries"] < count:  # noqa: ASYNC110 - only the status tells
                await asyncio.sleep(0.5)
    assert wire.down.carried_bytes < bytes_max
    if count > 1:
        assert "n3 is catching up: it fetched" in caplog.text
    assert "n0 is catching up" not in caplog.text


async def _mbit_of(wire: Wire, seconds: float) -> float:
    wire.down.carried_bytes = 0
    await asyncio.sleep(seconds)
    return wire.down.carried_bytes * 8e-6 / seconds


@pytest.mark.thorough
async def test_checks_take_a_small_share_of_a_link() -> None:
    async with LocalCluster(storage="sqlite", tls=False) as cluster:
        await load(cluster, values_of(4, 100_000))
        async with behind(cluster, [wire := Wire(10)] * 3):
            await cluster.restart(3)
            assert 0.1 < await _mbit_of(wire, 40) < 0.4


async def test_checks_rest_while_clients_are_idle_and_resume_with_a_read(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peer_checks, "IDLE_S", 8)
    async with LocalCluster(storage="sqlite", tls=False) as cluster, await cluster.client() as client:
        await client.set_many(values := values_of(1, 500_000))
        async with behind(cluster, [wire := Wire(10_000, 0.001)] * 3):
            await cluster.restart(3)
            await asyncio.sleep(20)
            assert await _mbit_of(wire, 15) < 0.1
            assert await client.get_many(list(values)) == values
            assert await _mbit_of(wire, 6) > 2


@pytest.mark.parametrize(
    ("lie", "mbit"), [("withholds-values", 1000), pytest.param("forged-value", 100, marks=pytest.mark.thorough)]
)
async def test_a_liar_is_accused_within_30_s_although_all_values_are_large(lie: str, mbit: int) -> None:
    cluster = LocalCluster(byzantine={1: "honest"}, tls=False)
    async with behind(cluster, [Wire(mbit) for _ in range(4)]), cluster:
        await load(cluster, values_of(1, 1_000_000))
        await asyncio.sleep(10)
        await cluster.make_byzantine(1, lie)
        async with asyncio.timeout(30):
            while not (accused := (await cluster.status(0))["accused"]):  # noqa: ASYNC110 - only the status tells
                await asyncio.sleep(1)
        assert accused == ["n1"]


async def test_a_client_that_reads_nothing_loses_its_session(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http_server, "REPLIES_S_MAX", 0.2)
    async with LocalCluster(f=0, tls=False) as cluster, await cluster.client() as client:
        await client.set_many(values := values_of(4, 1_000_000))
        (link,) = client._operations.connection.engine.links.values()
        link._liveness.look = lambda **_: False  # Or the client itself would replace the session.
        (transport := link._websocket._conn.transport).pause_reading()
        slots = list(map(client._operations.slot, values))
        for number in range(4):
            request = Read((1 << 40) + number, cluster.configuration.digest, slots, 0, len(slots))
            link.send(request.id, codec.encode(request))
        assert cluster.node(0).server.sessions["open"] == 1
        await asyncio.sleep(1)
        assert cluster.node(0).server.sessions["open"] == 0
        transport.abort()
