"""A node says when it loses peers: in its log, its metrics and `/readyz`."""

import logging
import time

import pytest

from quorumcache.node import peer_watch
from quorumcache.ops.health import judge
from quorumcache.ops.survey import NodeReport
from quorumcache.testing import LocalCluster
from tests.support.monitoring import get, series_of, until


@pytest.fixture(autouse=True)
def quick_pings(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peer_watch, "PING_S", 0.05)


async def test_a_survivor_without_a_quorum_lives_but_is_not_ready(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    caplog.set_level(logging.INFO)
    monkeypatch.setattr(peer_watch, "UNANSWERED_PINGS_MAX", 10_000)  # Otherwise a slow machine could lose a peer.
    async with LocalCluster(tls=False, namespaces=()) as cluster:
        node = cluster.node(0)
        url = f"http://{node.info.address}"
        await until(lambda: all(peer.has_session for peer in node._peer_watch._peers.values()))
        await cluster.kill(2)
        await cluster.kill(3)
        await until(lambda: node.status()["not_ready"] == ["it has no quorum without n2, n3"])
        assert [(await get(url + page))[0] for page in ("/healthz", "/readyz")] == [200, 503]
        series = series_of((await get(url + "/metrics"))[1])
        assert [series[f"node_{name}"] for name in ("ready", "quorum_margin", "peer_reachable n1")] == [0, -1, 1]

        await cluster.restart(2)
        await until(lambda: not node.status()["not_ready"])
        assert (await get(url + "/readyz"))[0] == 200
        assert "it recovers 64 shards" in (await get(f"http://{cluster.node(2).info.address}/readyz"))[1]
        events = [(x.event, x.peer) for x in caplog.records if x.message.startswith("n0") and hasattr(x, "peer")]
        assert sorted(events) == [("peer_lost", "n2"), ("peer_lost", "n3"), ("peer_returned", "n2")]


async def test_a_wrong_clock_and_a_mute_peer_are_noticed() -> None:
    async with LocalCluster(tls=False, max_skew=5, byzantine={3: "honest"}) as cluster:
        status = cluster.node(0).status
        cluster.node(1)._last_us = time.time_ns() // 1000 + 600_000_000
        await until(lambda: status()["peers"]["n1"]["clock_offset_s"] > 500 and status()["quorum_margin"] == 1)
        await cluster.make_byzantine(3, "silent")
        await until(lambda: not status()["peers"]["n3"]["reachable"])
        assert status()["peers"]["n3"]["unanswered"] >= peer_watch.UNANSWERED_PINGS_MAX


async def test_a_floor_that_a_wrong_clock_left_in_the_future_is_a_failure() -> None:
    async with LocalCluster(f=0, tls=False) as cluster:
        node = cluster.node(0)
        node.node.slots.floors.max_us = node.clock_us() + 2 * node.configuration.max_skew_us
        assert node.status()["not_ready"] == []
        node.node.slots.floors.max_us += 3_600_000_000
        assert "its clock was ahead" in node.status()["not_ready"][0]
        assert [x.kind for x in judge(node.configuration, [NodeReport(node.info, node.status())]).problems] == ["floor"]
