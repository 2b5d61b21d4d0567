"""A client's operations are counted once, whatever their outcome."""

from concurrent.futures import Future

import pytest
from prometheus_client import CollectorRegistry, generate_latest

from quorumcache import PrometheusCollector, SyncClient, Unavailable
from quorumcache.core.client.outcome import Missed
from quorumcache.core.model import slot_of
from quorumcache.driver.runtime import statistics
from quorumcache.testing import LocalCluster
from tests.support.agents import with_sessions
from tests.support.monitoring import series_of


def scraped(collector: PrometheusCollector) -> dict[str, float]:
    registry = CollectorRegistry()
    registry.register(collector)
    return series_of(generate_latest(registry).decode())


async def test_outcomes_and_durations_count_each_key() -> None:
    async with LocalCluster(tls=False, grace=2) as cluster:
        client = await cluster.client()
        await client.set_many({f"k{i}": b"v" for i in range(20)})
        await client.get_many([f"k{i}" for i in range(30)])
        await cluster.kill(2)
        await cluster.kill(3)
        with pytest.raises(Unavailable):
            await client.set("k", b"v")
        series = scraped(PrometheusCollector(client))
    outcomes = [series[f"client_operations_total {word}"] for word in ("written", "found", "missed", "unavailable")]
    assert outcomes == [20, 20, 10, 1]
    assert [series[f"client_operation_duration_seconds_count {name}"] for name in ("write", "read")] == [21, 30]
    assert series["client_quorum_margin"] == -1
    assert not client._engine.statistics._timed


def test_a_slow_call_does_not_stand_for_the_quick_calls_before_it() -> None:
    now_us = 0
    counted = statistics.Statistics(lambda: now_us)
    for took_us in ([100] * 200 + [300_000]) * 5:
        token = Future()
        counted.sending("read", 1, lambda _, token=token: (slot_of(b"users", b"k"), [token]))
        now_us += took_us
        counted.ended([(token, Missed(3))])
    histogram = counted.timings.histograms["read"]
    assert (sum(histogram.counts), histogram.bound_s(0.99), histogram.bound_s(1)) == (1005, 0.0001, 0.5)


async def test_each_operation_counts_for_its_own_namespace() -> None:
    async with LocalCluster(tls=False) as cluster:
        client = await cluster.client()
        exact = client.namespace("exact")
        for number in range(5):
            await client.get_many([f"k{i}" for i in range(20)])
            await client.set("k", b"v")
            await exact.incr("n")
            await exact.add(f"seat {number}", b"v")
            await exact.get("n")
        counted = with_sessions(client)._engine.statistics
    assert counted.namespaces == {b"default": 105, b"exact": 15}
    assert sum(counted.outcomes.values()) == sum(sum(x.counts) for x in counted.timings.histograms.values()) == 120
    assert not counted._timed


def test_a_client_before_its_first_call_reports_no_lost_quorum() -> None:
    client = SyncClient(LocalCluster().signed)
    series = scraped(PrometheusCollector(client))
    client.close()
    assert series["client_operations_total found"] == 0
    assert "client_quorum_margin" not in series
