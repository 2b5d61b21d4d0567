"""A full cluster keeps its keys in use through restarts, and says truly when the next node may stop."""

import asyncio
import itertools
from typing import Any

import pytest

from quorumcache import Client
from quorumcache.core.model import slot_of
from quorumcache.ops.health import judge
from quorumcache.ops.readiness import wait_until_ready
from quorumcache.ops.survey import survey
from quorumcache.storage.order_file import ORDER_NAME
from quorumcache.testing import LocalCluster

_PAGES = itertools.count()
_VALUE = bytes(200)


def small_cluster(**options: Any) -> LocalCluster:
    return LocalCluster(shards=2, tls=False, op_time=0.5, grace=0.05, max_skew=0.02, bytes_max=200_000, **options)


async def add_pages(client: Client, count: int, *, size: int = 200) -> None:
    """A node has room for about 200 pages."""
    for _ in range(count // 10):
        keys = [f"page{next(_PAGES)}" for _ in range(10)]
        await client.set_many(dict.fromkeys(keys, bytes(size)))
        await asyncio.sleep(0.05)


async def log_in(client: Client) -> None:
    await client.set("session", _VALUE)
    for _ in range(3):
        await client.get("session")


def holds_session(cluster: LocalCluster, node: int) -> bool:
    return slot_of(b"default", b"session") in cluster.node(node).node.slots.current


@pytest.mark.parametrize("is_killed", [False, True], ids=["stopped", "killed"])
async def test_the_order_of_eviction_outlasts_a_restart(is_killed: bool) -> None:
    async with small_cluster(storage="sqlite") as cluster:
        await log_in(client := await cluster.client())
        await add_pages(client, 300)
        file = cluster.data_directory(0) / ORDER_NAME
        async with asyncio.timeout(60):
            while is_killed and not file.exists():  # noqa: ASYNC110
                await asyncio.sleep(0.1)
        if is_killed:
            cluster.node(0).lifecycle.save_order = lambda: None
        await cluster.restart(0)
        await add_pages(await cluster.client(), 100)
        assert holds_session(cluster, 0)
        assert (await cluster.status(0))["order_restored"]


async def test_a_node_that_does_not_run_saves_no_order() -> None:
    async with small_cluster(storage="sqlite") as cluster:
        await (node := cluster.node(0)).stop()
        node.lifecycle.save_order = lambda: pytest.fail("the order was saved")
        await node.stop()


async def test_a_node_starts_and_stops_although_its_order_cannot_be_read_or_written() -> None:
    async with small_cluster(storage="sqlite") as cluster:
        await log_in(await cluster.client())
        (cluster.data_directory(0) / ORDER_NAME).mkdir()
        await cluster.restart(0)
        assert holds_session(cluster, 0)
        assert not (await cluster.status(0))["order_restored"]


async def test_a_value_that_moves_to_the_disk_keeps_the_uses_of_its_key() -> None:
    async with small_cluster(storage="sqlite") as cluster:
        await log_in(client := await cluster.client())
        await add_pages(client, 400)
        assert await client.get("session") == _VALUE


async def test_a_full_node_is_ready_only_after_it_has_watched_the_use_of_keys() -> None:
    async with small_cluster() as cluster:
        await log_in(client := await cluster.client())
        await add_pages(client, 300)
        await cluster.restart(0)
        async with asyncio.timeout(60):
            while (status := await cluster.status(0))["shards_recovering"] or status["shards_silent"]:  # noqa: ASYNC110
                await asyncio.sleep(0.1)
        assert status["not_ready"] == ["it is full, and learns which keys are in use"]
        assert (
            "Stop no node yet: n0"
            in judge(cluster.configuration, await survey(cluster.configuration, timeout_s=2)).verdict
        )
        assert list(await wait_until_ready(cluster.configuration, timeout_s=0.1)) == ["n0"]
        assert await wait_until_ready(cluster.configuration, timeout_s=60) == {}
        await cluster.kill(1)
        assert await client.get("session") == _VALUE


@pytest.mark.parametrize(("storage", "size"), [("memory", 200), ("sqlite", 200), ("sqlite", 16_000)])
async def test_pages_push_out_no_cart_and_no_counter(storage: str, size: int) -> None:
    async with small_cluster(storage=storage) as cluster:
        client = await cluster.client()
        if size > 200:
            for node in range(4):
                cluster.node(node).node.slots.values.stored_bytes_max = 500_000
        await client.siblings("cart", merge=max).write(_VALUE)
        await client.counter("sales").add(601)
        await add_pages(client, 300 if size == 200 else 60, size=size)
        assert (await cluster.status(0))["evicted"]
        assert await client.siblings("cart", merge=max).value() == _VALUE
        assert await client.counter("sales").value() == 601


async def test_the_status_warns_before_crdts_fill_their_share() -> None:
    async with small_cluster() as cluster:
        client = await cluster.client()
        number = 0
        while (await cluster.status(0))["merged_fill"] < 0.85:
            await client.counter(f"k{(number := number + 1)}").add()
        health = judge(cluster.configuration, await survey(cluster.configuration, timeout_s=2))
        assert [note.kind for note in health.notes] == ["crowded"] * 4
