"""Workers that start before their agent, and before its directory exists."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from quorumcache import Client, DataKeys, Misuse, Unavailable
from quorumcache.client.metrics import client_metrics
from quorumcache.core.config import NamespaceInfo
from quorumcache.testing import LocalCluster
from tests.support.agents import LocalAgent
from tests.support.flushing import drained

SPACES = [
    *(NamespaceInfo(kind, type=kind) for kind in ("exact", "siblings", "counter", "set")),
    NamespaceInfo("other", type="counter"),
    NamespaceInfo("hidden", encryption="client", hide_keys=True),
]


@pytest.fixture
async def agent() -> AsyncIterator[LocalAgent]:
    async with LocalCluster(tls=False, max_skew=0.02, grace=0.05, namespaces=SPACES) as cluster:
        agent = LocalAgent(cluster, data_keys=DataKeys.generate())
        agent.path = agent.path.with_name("run") / "agent.sock"
        yield agent


def worker(agent: LocalAgent, **options: Any) -> Client:
    agent._workers.append(cache := Client(agent=agent.path, serializer="json", **options))
    return cache


async def test_objects_of_a_module_fail_as_in_an_outage_and_work_later(agent: LocalAgent) -> None:
    cache, typo = worker(agent), worker(agent, namespace="typo")
    exact, near, cart = cache.namespace("exact", ttl=60), cache.near(staleness=1), cache.siblings("s", merge=max)
    calls = [cache.counter("n").add, exact.lock("l", 9).acquire, cart.value, cache.scan]
    calls += [lambda: near.get("k"), lambda: exact.incr("n"), lambda: cache.set_many({"k": 1})]
    for call in calls:
        with pytest.raises(Unavailable, match="no agent has run"):
            await call()
    assert "not started" in repr(cache)
    await asyncio.gather(agent.worker(), agent.start())
    for call in calls:
        await call()
    with pytest.raises(Misuse, match="no namespace 'typo'"):
        await typo.get("k")


@pytest.mark.parametrize(("namespace", "has_run"), [(None, False), ("hidden", False), ("hidden", True)])
async def test_loaders_share_a_run_and_store_only_after_the_start(
    agent: LocalAgent, namespace: str | None, has_run: bool
) -> None:
    if has_run:
        await (await agent.start()).stop()
    cache, runs = worker(agent, namespace=namespace), []

    @cache.cached(key="page", ttl=600, lock="exact", eagerness=0)
    async def page() -> int:
        runs.append(None)
        if len(runs) == 2:
            await agent.start()
            await cache.namespace("exact").get("connects")
        return await asyncio.sleep(0.1, len(runs))

    with pytest.raises(Unavailable):
        await cache.get_or_set("other", int, on_unavailable="raise")
    assert await asyncio.gather(page(), page()) == [1, 1]
    assert [await page() for _ in range(4)] == [2, 3, 3, 3]
    assert not agent.running._events["dropped"]


async def test_an_outbox_keeps_its_order_through_a_reboot(agent: LocalAgent, tmp_path: Path) -> None:
    await (await agent.start()).stop()
    before = worker(agent).outbox(tmp_path)
    await before.set_("s").add("kept", "removed", "back")
    await before.counter("n").add(1)
    await before.siblings("top", merge=max).write(9)
    agent.path.with_name("agent.sock.json").unlink()

    cache = worker(agent)
    outbox = cache.outbox(tmp_path)
    await outbox.set_("s").remove("removed", "back")
    await (counter := outbox.counter("n")).add(10)
    await outbox.siblings("top", merge=max).write(5)
    await before.set_("s").add("back")
    for name in ("other", "typo"):
        await cache.namespace(name).outbox(tmp_path).counter("n").add(7)
    assert b"outbox_waiting" in client_metrics(cache).page()

    await agent.start()
    await drained(outbox, 60)
    await counter.add(100)
    await outbox.flush(60)
    assert await cache.set_("s").members() == {"kept", "back"}
    assert [await each.counter("n").value() for each in (cache, cache.namespace("other"))] == [111, 7]
    assert await cache.siblings("top", merge=max).value() == 9
    assert [(each.cause, each.namespace) for each in await outbox.dead_letters()] == [("refused", "typo")]


async def test_a_call_waits_for_a_hung_agent_only_once() -> None:
    async with LocalCluster(tls=False, max_skew=0.02, op_time=0.5) as cluster:
        agent, connections = await LocalAgent(cluster).start(), list[asyncio.StreamWriter]()
        await agent.stop()
        async with await asyncio.start_unix_server(lambda _, writer: connections.append(writer), agent.path):
            with pytest.raises(Unavailable):
                await worker(agent).get("k")
            for each in connections:
                each.close()
        assert len(connections) == 1


async def test_an_idle_worker_waits_for_each_restart_of_its_agent() -> None:
    async with LocalCluster(tls=False, max_skew=0.02) as cluster:
        agent = await LocalAgent(cluster).start()
        cache = await agent.worker()
        await agent.stop()
        await asyncio.sleep(2 * cluster.configuration.op_time_us / 1e6)
        writing = asyncio.ensure_future(cache.set("k", b"v"))
        await asyncio.sleep(0.5)
        await agent.start()
        await writing
        assert await cache.get("k") == b"v"
