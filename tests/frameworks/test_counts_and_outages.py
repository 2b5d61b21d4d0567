"""The numbers of the backends are those of the program's calls, and an outage is found also beside a liar."""

import asyncio
import sys
from collections.abc import AsyncIterator
from functools import partial
from types import SimpleNamespace
from typing import Any

import flask_caching
import pytest
from django.utils import cache as pages
from flask import Flask
from prometheus_client import CollectorRegistry

from quorumcache import PrometheusCollector, Unavailable
from quorumcache.client.outages import NodesSilent, OutageProbe, outage_of
from quorumcache.core.client.outcome import UNAVAILABLE, Failed, Missed
from quorumcache.core.config import NamespaceInfo
from quorumcache.driver.namespace.runners import DirectRunner
from quorumcache.frameworks import django, flask
from quorumcache.frameworks.clients import close_all
from quorumcache.testing import LocalCluster
from tests.support.agents import LocalAgent
from tests.support.monitoring import until


@pytest.fixture
async def cluster(request: pytest.FixtureRequest) -> AsyncIterator[LocalCluster]:
    options = getattr(request, "param", {})
    async with LocalCluster(tls=False, namespaces=[NamespaceInfo("exact", "exact")], **options) as cluster:
        yield cluster
        await asyncio.to_thread(close_all)


def options_of(cluster: LocalCluster) -> dict[str, Any]:
    return {"cluster": cluster.signed, "key": cluster.writers["default"]}


def lookups(cache: Any) -> tuple[int, int]:
    return cache.counts["hits"], cache.counts["misses"]


def operations(source: Any) -> dict[str, float]:
    samples = [sample for metric in PrometheusCollector(source).collect() for sample in metric.samples]
    return {x.labels["outcome"]: x.value for x in samples if x.name.endswith("client_operations_total")}


@pytest.mark.parametrize("is_async", [False, True])
async def test_django_counts_each_key_once(cluster: LocalCluster, is_async: bool) -> None:
    cache = django.QuorumCache("", {"OPTIONS": options_of(cluster)})

    async def call(name: str, *given: Any) -> Any:
        method = getattr(cache, f"a{name}" if is_async else name)
        return await (method(*given) if is_async else asyncio.to_thread(method, *given))

    await (await cluster.client()).set("django::1:broken", b"no pickle")
    for key, default in (("plain", 1), ("loaded", lambda: 1)) * 2:
        assert await call("get_or_set", key, default) == 1
    assert lookups(cache) == (2, 2)
    assert (await call("get", "plain"), await call("get", "broken")) == (1, None)
    assert await call("get_many", ["plain", "missing", "broken"]) == {"plain": 1}
    assert await call("get_or_set", "broken", lambda: 2) == 2
    assert lookups(cache) == (4, 6)
    for name, *given in (("incr", "plain"), ("add", "new", 1), ("has_key", "new"), ("delete", "new")):
        assert await call(name, *given)
    assert not await asyncio.to_thread(cache.lock("job").locked)
    assert lookups(cache) == (4, 6)


async def test_flask_counts_each_key_once(cluster: LocalCluster) -> None:
    cache = flask.QuorumCache(**options_of(cluster))
    await asyncio.to_thread(cache.set_many, {"one": 1, "none": None})
    assert await asyncio.to_thread(cache.get_many, "one", "none", "missing") == [1, None, None]
    assert await asyncio.to_thread(cache.get, "missing") is None
    assert lookups(cache) == (1, 3)  # Flask-Caching computes a stored None again.


async def test_a_call_of_a_memoized_function_counts_once(cluster: LocalCluster) -> None:
    settings = {"CACHE_TYPE": "quorumcache.frameworks.flask.QuorumCache", "CACHE_OPTIONS": options_of(cluster)}
    cache = flask_caching.Cache(app := Flask("site"), config=settings)
    double = cache.memoize(600)(lambda number: 2 * number)
    with app.app_context():
        assert await asyncio.to_thread(list, map(double, (1, 2, 3, 1))) == [2, 4, 6, 2]
        assert lookups(cache.cache) == (1, 3)


async def test_a_cached_page_of_django_counts_once(cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """Django first reads on which headers the page depends. If that misses, it does not look for the page."""
    monkeypatch.setattr(pages, "settings", SimpleNamespace(USE_I18N=False, USE_TZ=False))
    cache = django.QuorumCache("", {"OPTIONS": options_of(cluster)})
    request = SimpleNamespace(build_absolute_uri=lambda: "http://site.invalid/", method="GET")

    def work() -> None:
        assert (pages.get_cache_key(request, "", cache=cache), lookups(cache)) == (None, (0, 1))
        key = pages.learn_cache_key(request, SimpleNamespace(has_header=lambda name: False), 600, "", cache)
        assert (cache.get(pages.get_cache_key(request, "", cache=cache)), lookups(cache)) == (None, (0, 2))
        cache.set(key, "page")
        assert (cache.get(pages.get_cache_key(request, "", cache=cache)), lookups(cache)) == ("page", (1, 2))

    await asyncio.to_thread(work)


@pytest.mark.parametrize("has_agent", [False, True])
@pytest.mark.parametrize("cluster", [{"op_time": 1.0}], indirect=True)
async def test_an_outage_counts_the_calls_of_the_program_and_no_probes(cluster: LocalCluster, has_agent: bool) -> None:
    agent = await LocalAgent(cluster).start() if has_agent else None
    options = options_of(cluster) if agent is None else {"agent": agent.path}
    cache = django.QuorumCache("", {"OPTIONS": options | {"ignore_exceptions": True}})
    await cache.aset("page", 1)
    await asyncio.gather(cluster.kill(0), cluster.kill(1))
    assert await cache.aget("page") is None
    await until(lambda: cache._entries.outage.is_on)
    for _ in range(9):
        assert await cache.aget("page") is None
    assert (lookups(cache), operations(cache)["unavailable"]) == ((0, 10), 10)
    if agent is not None:
        await until(lambda: lookups(agent.client) == (0, 10))
        assert operations(agent.client)["unavailable"] == 10


@pytest.mark.parametrize("cluster", [{"op_time": 1.0, "byzantine": {3: "forged-value"}}], indirect=True)
async def test_calls_fail_at_once_if_one_node_lies_and_another_is_down(cluster: LocalCluster) -> None:
    cache = django.QuorumCache("", {"OPTIONS": options_of(cluster)})
    await cache.aset("page", 1)
    await cluster.kill(0)
    with pytest.raises(Unavailable):
        await cache.aget("page")
    await until(lambda: cache._entries.outage.is_on)
    with pytest.raises(NodesSilent):
        await cache.aget("page")
    await cluster.restart(0)
    await until(lambda: not cache._entries.outage.is_on)


async def test_one_unreadable_key_is_no_outage(cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    client = await cluster.client()
    await client.set_many({"good": b"1", "bad": b"unreadable"})
    probe = OutageProbe(client._operations)
    monkeypatch.setattr(probe, "_lacks_quorum", lambda read: getattr(read, "salted", b"").endswith(b"unreadable"))
    outage_of(client._operations).recent_keys.extend([b"good", b"bad"])
    await cluster.kill(0)
    await until(lambda: bool(client.unreachable))
    assert not await probe._are_silent()


@pytest.mark.parametrize("is_node_away", [False, True])
async def test_values_that_outlast_the_timeout_are_no_outage(
    cluster: LocalCluster, is_node_away: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A probe reads values only beside a node that is away, and then it gives them their time."""
    client, some, value_reads = await cluster.client(), DirectRunner.some, []
    await client.set("page", b"large")
    probe = OutageProbe(client._operations.with_settings(timeout=0.3), for_backend=True)
    outage_of(client._operations).recent_keys.append(b"page")

    async def slowly(runner: DirectRunner, requests: Any, *rest: Any) -> Any:
        if any(b"page" in each.slot for each in requests):
            assert not value_reads, "the first read counted as silence"
            value_reads.append(requests)
            await asyncio.sleep(0.35)
        return await some(runner, requests, *rest)

    monkeypatch.setattr(DirectRunner, "some", slowly)
    if is_node_away:
        await cluster.kill(0)
    await until(lambda: bool(client.unreachable) == is_node_away)
    await probe.run()
    assert len(value_reads) == is_node_away


async def test_one_uncertain_miss_beside_a_stopped_node_is_no_outage(cluster: LocalCluster) -> None:
    """A full node may have evicted that key."""
    client = await cluster.client()
    await cluster.kill(0)
    await until(lambda: bool(client.unreachable))
    is_silent = partial(OutageProbe(client._operations)._is_silent, (0, 1, 2, 3))
    assert (is_silent([Missed(3), Missed(1)]), is_silent([Missed(3), Failed(UNAVAILABLE, "")])) == (False, True)


async def test_a_worker_that_exits_without_closing_reports_its_last_counts(cluster: LocalCluster) -> None:
    agent = await LocalAgent(cluster).start()
    text = "import sys, quorumcache; cache = quorumcache.SyncClient(agent=sys.argv[1]); cache.get('a'); cache.get('b')"
    worker = await asyncio.create_subprocess_exec(sys.executable, "-c", text, agent.path)
    assert await worker.wait() == 0
    await until(lambda: lookups(agent.client) == (0, 2))


def scraped(registry: CollectorRegistry, name: str, **labels: str) -> float | None:
    return registry.get_sample_value(f"quorumcache_client_{name}", labels)


async def test_the_collector_of_a_backend_covers_all_aliases(cluster: LocalCluster) -> None:
    extras = {}, {"timeout": 9}, {"namespace": "exact"}
    caches = [django.QuorumCache("", {"OPTIONS": options_of(cluster) | extra}) for extra in extras]
    (registry := CollectorRegistry(auto_describe=True)).register(PrometheusCollector(caches[0]))
    with pytest.raises(ValueError, match="Duplicated"):
        registry.register(PrometheusCollector(caches[2]))
    for cache in caches:
        assert await cache.aget("missing") is None
    assert [scraped(registry, "misses_total", namespace=name) for name in ("default", "exact")] == [2, 1]
    assert [lookups(cache) for cache in caches] == [(0, 1)] * 3
    assert scraped(registry, "epoch") == cluster.configuration.epoch
    await until(lambda: scraped(registry, "quorum_margin") == scraped(registry, "peer_reachable", peer="n0") == 1)


def test_a_collector_needs_no_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    """Commands such as `collectstatic` run a site's setup without one."""
    for name in ("QUORUMCACHE_CLUSTER", "QUORUMCACHE_AGENT"):
        monkeypatch.delenv(name, raising=False)
    (registry := CollectorRegistry(auto_describe=True)).register(PrometheusCollector(django.QuorumCache("", {})))
    assert scraped(registry, "misses_total", namespace="default") is None


_SCRAPES_AFTER_FORK = """
import os, sys, quorumcache
cache = quorumcache.SyncClient(agent=sys.argv[1])

def show():
    samples = [x for family in quorumcache.PrometheusCollector(cache).collect() for x in family.samples]
    print([int(x.value) for x in samples if "misses_total" in x.name or "missed" in x.labels.values()], flush=True)

cache.get_many(["a", "b", "c"])
if not os.fork():
    show(), cache.get("a"), show(), os._exit(0)
os.wait(), show()
"""


async def test_a_forked_worker_shows_no_counts_of_its_parent(cluster: LocalCluster) -> None:
    agent = await LocalAgent(cluster).start()
    command = sys.executable, "-c", _SCRAPES_AFTER_FORK, agent.path
    worker = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE)
    assert (await worker.communicate())[0].decode().splitlines() == ["[]", "[1, 1]", "[3, 3]"]


async def test_the_none_of_a_clients_loader_is_a_miss_for_django(cluster: LocalCluster) -> None:
    cache = django.QuorumCache("", {"OPTIONS": options_of(cluster)})
    await (await cluster.client()).get_or_set("django::1:key", partial(asyncio.sleep, 0), 60)
    assert await asyncio.to_thread(cache.get_or_set, "key", lambda: 1) == 1
    assert await cache.aget_or_set("key", lambda: 1) == 1


async def test_a_new_worker_deletes_an_empty_list_of_keys_during_an_outage(cluster: LocalCluster) -> None:
    for node in range(4):
        await cluster.kill(node)
    cache = django.QuorumCache("", {"OPTIONS": options_of(cluster)})
    await asyncio.to_thread(cache.delete_many, [])
    await cache.adelete_many([])
    with pytest.raises(Unavailable):
        await cache.adelete_many(["key"])
