"""When a client reconnects to a node, and which requests it sends then."""

import asyncio

import pytest

from quorumcache.core import messages as m
from quorumcache.driver.runtime.engine import Engine
from quorumcache.testing import LocalCluster
from quorumcache.wire import codec
from tests.support.listening import listening


async def until(engine: Engine, node: int, *, up: bool) -> None:
    """Wait until the session with a node is up, or down."""
    async with asyncio.timeout(10):
        while engine.links[node].up != up:
            engine.changed.clear()
            await engine.changed.wait()


async def test_a_request_that_nobody_waits_for_is_not_sent_after_a_reconnect() -> None:
    """Such a request could make the node promise a write that failed long ago."""
    async with LocalCluster() as cluster, await cluster.client() as client:
        engine = client._engine
        link = engine.links[0]
        assert engine._cleaner is not None
        engine._cleaner.cancel()  # The cleaner would also drop the request, but it runs only once a second.
        await cluster.kill(0)
        await until(engine, 0, up=False)
        group = next(iter(cluster.configuration.groups))
        request = m.Scan(7, cluster.configuration.digest, group, b"default", b"", m.Position(0), 10)
        link._requests.under_way[request.id] = codec.encode(request)
        await cluster.restart(0)
        await until(engine, 0, up=True)
        await client.set("k", b"v")
        await client.get("k")
        requests = cluster.node(0).status()["requests"]
        assert requests
        assert "Scan" not in requests


@pytest.mark.parametrize("tls", [True, False])
async def test_a_forwarded_port_that_hangs_up_does_not_delay_reconnecting(
    tls: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """While a container restarts, its published port accepts connections and closes them."""
    attempts = asyncio.Semaphore(0)

    def hang_up(_reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.close()
        attempts.release()

    async with LocalCluster(tls=tls) as cluster:
        await cluster.kill(0)
        port = int(cluster.configuration.nodes[0].address.partition(":")[2])
        # A port that hangs up must cause the short pause `ABSENT_S`. With `RETRY_S_MIN`, the test would time out.
        monkeypatch.setattr("quorumcache.net.dialing.liveness.RETRY_S_MIN", 3600)
        monkeypatch.setattr("quorumcache.net.dialing.liveness.ABSENT_S", 0.01)
        async with listening(hang_up, port=port), await cluster.client() as client:
            async with asyncio.timeout(60):
                for _ in range(20):
                    await attempts.acquire()
            assert "no answer within" not in client.unreachable["n0"]


async def test_a_node_that_was_away_for_long_is_tried_as_soon_as_it_is_needed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorumcache.net.dialing.liveness.ABSENT_S", 3600)
    monkeypatch.setattr("quorumcache.net.dialing.liveness.ABSENT_S_MAX", 3600)
    monkeypatch.setattr("quorumcache.driver.runtime.engine.QUORUM_GRACE_S", 3600)
    async with LocalCluster() as cluster:
        await cluster.kill(0)
        client = await cluster.client()
        await cluster.restart(0)
        await cluster.kill(1)
        await until(client._engine, 0, up=True)
