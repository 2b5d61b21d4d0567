"""Each key whose value a program asks for counts once, as a hit or a miss (docs/reference/metrics.md)."""

import asyncio
import sys
from collections.abc import AsyncIterator
from typing import Any

import pytest
from msgspec import structs

from quorumcache import Client, PrometheusCollector, ReadThrough, SyncClient
from quorumcache.cli.status import _print_hit_ratios
from quorumcache.core.config import NamespaceInfo
from quorumcache.driver.runtime import statistics
from quorumcache.ops.examination import examine
from quorumcache.testing import LocalCluster
from tests.support.agents import LocalAgent
from tests.support.monitoring import until


@pytest.fixture
async def cluster() -> AsyncIterator[LocalCluster]:
    async with LocalCluster(tls=False, namespaces=[NamespaceInfo("exact", "exact")]) as cluster:
        await (await cluster.client()).set_many({f"page:{number}": b"x" for number in range(9)})
        yield cluster


def lookups(client: Any) -> tuple[int, int]:
    return client.counts["hits"], client.counts["misses"]


def by_namespace(client: Any, event: str) -> dict[str, float]:
    samples = [sample for metric in PrometheusCollector(client).collect() for sample in metric.samples]
    return {x.labels["namespace"]: x.value for x in samples if x.name == f"quorumcache_client_{event}_total"}


def serve_requests(cache: SyncClient[bytes]) -> None:
    """Have 60 hits and 60 misses, of which scopes answer most."""
    for request in range(30):
        with cache.scope():
            assert cache.get(f"page:{request % 9}")
            assert cache.get_or_set(f"page:{(request + 1) % 9}", bytes)
            assert cache.get_many(["missing:1", "missing:1"]) == {}
            assert cache.get("missing:2") is None


async def test_reads_in_scopes_count_once(cluster: LocalCluster) -> None:
    cache = SyncClient(cluster.signed, key=cluster.writers["default"])
    await asyncio.to_thread(serve_requests, cache)
    await asyncio.to_thread(cache.namespace("exact").get, "missing")
    assert lookups(cache) == (60, 61)
    assert by_namespace(cache, "hits") == {"default": 60, "exact": 0}
    assert by_namespace(cache, "misses") == {"default": 60, "exact": 1}
    await asyncio.to_thread(cache.close)


async def test_an_agent_has_the_sums_of_its_workers(cluster: LocalCluster) -> None:
    agent = await LocalAgent(cluster).start()
    blocking, worker = SyncClient(agent=agent.path), await agent.worker(namespace="exact")
    await asyncio.to_thread(serve_requests, blocking)
    await asyncio.to_thread(blocking.close)
    for _ in range(2):
        await worker.get("missing")
    assert (lookups(blocking), lookups(worker)) == ((60, 60), (0, 2))
    await until(lambda: lookups(agent.client) == (60, 62))
    assert by_namespace(agent.client, "hits") == {"default": 60, "exact": 0}


async def test_a_workers_metrics_lack_the_events_of_its_agent(cluster: LocalCluster) -> None:
    worker = await (await LocalAgent(cluster).start()).worker()
    async with asyncio.timeout(30):
        while not worker.counts.get("write_attempts"):  # The agent's numbers come with a later reply.
            await worker.set("k", await worker.get("page:1"))
    events = {x.labels.get("event") for metric in PrometheusCollector(worker).collect() for x in metric.samples}
    assert events & {"hits", "write_attempts"} == {"hits"}


async def test_a_worker_sends_no_counts_to_an_agent_that_does_not_know_them(cluster: LocalCluster) -> None:
    view = (await (await LocalAgent(cluster).start()).worker())._engine.knowledge
    for takes_counts in (True, False):
        view.calls.hits["default"] += 1
        view.state = structs.replace(view.state, takes_counts=takes_counts)
        assert bool(view.counts_frame(is_last=True)) == takes_counts


@pytest.mark.parametrize("staleness", [0, 60])
async def test_near_caches_count_values_and_not_their_own_memory(cluster: LocalCluster, staleness: int) -> None:
    cache = SyncClient(cluster.signed)
    near = cache.near(staleness=staleness)
    for _ in range(3):
        for key in ("page:1", "missing"):
            await asyncio.to_thread(near.get, key)
        await asyncio.to_thread(near.get_many, ["page:1", "page:2", "missing"])
    assert lookups(cache) == (9, 6)
    await asyncio.to_thread(cache.close)


async def test_the_reads_of_loaders_locks_and_large_values_do_not_count(cluster: LocalCluster) -> None:
    cache: Client[bytes] = await cluster.client()

    async def load(key: object = None) -> bytes:
        return bytes(1_200_000)

    for _ in range(3):
        await cache.get_or_set("large", load, lock="exact")
    assert lookups(cache) == (2, 1)
    assert await cache.exists("large")
    assert await cache.touch("page:1", 60)
    await cache.namespace("exact").update("count", lambda _: b"1")
    assert lookups(cache) == (2, 1)
    through = ReadThrough(cache, load, ttl=60)
    await through.get("page:1")
    await through.get_many(["page:2", "row"])
    assert lookups(cache) == (4, 2)


def test_a_forked_worker_does_not_report_the_hits_of_its_parent(monkeypatch: pytest.MonkeyPatch) -> None:
    calls = statistics.CallCounts()
    calls.add("default", 5, 5)
    monkeypatch.setattr(statistics, "this_process", lambda: -1)
    assert calls.take_increases(0) == []
    calls.add("default", 100, 300)
    assert calls.take_increases(0) == [{"default": 100}, {"default": 200}, {}]
    calls.add("default", 1, 3)
    assert calls.take_increases(1) == []
    assert calls.take_increases(statistics.REPORT_US_MIN) == [{"default": 1}, {"default": 2}, {}]


_FORKED_JOBS = """
import os, sys
from quorumcache import SyncClient
from quorumcache.driver.runtime import statistics
from quorumcache.frameworks.flask import QuorumCache

statistics.REPORT_US_MIN = 10**9
client, backend = SyncClient(agent=sys.argv[1]), QuorumCache(agent=sys.argv[1], serializer="bytes", key_prefix="")
assert (client.get("missing"), backend.get("missing")) == (None, None)
for cache, count, end in (client, 1, os._exit), (backend, 2, os._exit), (client, 40, os._exit), (client, 200, sys.exit):
    if not os.fork():
        for _ in range(count):
            cache.get("page:1")
        end(0)
    os.wait()
"""


async def test_forked_jobs_report_their_hits_however_they_end(cluster: LocalCluster) -> None:
    agent = await LocalAgent(cluster).start()
    worker = await asyncio.create_subprocess_exec(sys.executable, "-c", _FORKED_JOBS, agent.path)
    assert await worker.wait() == 0
    await until(lambda: lookups(agent.client) == (243, 2))


async def test_a_forked_workers_operations_still_count_after_its_loop_has_begun(cluster: LocalCluster) -> None:
    program = """
import os, sys
from quorumcache import SyncClient

cache = SyncClient(agent=sys.argv[1])
cache.get("page:1")
if os.fork():
    sys.exit(bool(os.wait()[1]))
for _ in range(20):
    cache.get("page:1")
cache.get_or_set("loaded", bytes)
assert cache._twin._engine.statistics.outcomes["found"] >= 20
"""
    agent = await LocalAgent(cluster).start()
    assert await (await asyncio.create_subprocess_exec(sys.executable, "-c", program, agent.path)).wait() == 0


async def test_an_agent_lacks_only_a_small_share_of_a_workers_keys(
    cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(statistics, "REPORT_US_MIN", 10**9)
    agent = await LocalAgent(cluster).start()
    near = (await agent.worker()).near(staleness=60)
    for _ in range(1000):
        await near.get("page:1")
    assert sum(near._operations.engine.statistics.calls._reported[0].values()) >= 980
    await until(lambda: lookups(agent.client)[0] >= 980)


async def test_status_shows_the_ratio_of_each_namespace(
    cluster: LocalCluster, capsys: pytest.CaptureFixture[str]
) -> None:
    cache = await Client.connect(cluster.signed, key=cluster.writers["default"])
    async with cache:
        await cache.get_many(["page:1", "page:2", "missing"])
        await cache.namespace("exact").get("missing")
    _print_hit_ratios(await examine(cluster.configuration, timeout_s=30))
    assert capsys.readouterr().out.splitlines() == [
        "Hit ratio in the last minute: 50.0 % (2 hits, 2 misses)",
        "  default: 66.7 % (2 hits, 1 misses)",
        "  exact: 0.0 % (0 hits, 1 misses)",
    ]
