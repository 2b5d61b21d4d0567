"""Large calls ask the nodes for a part at a time, however much the caller asks for at once."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from quorumcache.client import Client
from quorumcache.core.config import NamespaceInfo
from quorumcache.driver.flow import window
from quorumcache.errors import InvalidKey, Misuse, OutcomeUnknown, Unavailable
from quorumcache.testing import LocalCluster

MIB = 1 << 20


@pytest.fixture
async def cluster() -> AsyncIterator[LocalCluster]:
    """Four nodes, with a namespace for compare-and-set and one for maps."""
    others = (NamespaceInfo("exact", type="exact"), NamespaceInfo("maps", type="map"))
    async with LocalCluster(tls=False, max_skew=0.02, op_time=30.0, grace=0.05, namespaces=others) as cluster:
        yield cluster


async def most_under_way(client: Client, call: asyncio.Task[None]) -> int:
    """Return the largest number of writes that the client had under way until the call ended."""
    most = 0
    while not call.done():
        most = max(most, len(client._engine._core._in_flight))
        await asyncio.sleep(0)
    await call
    return most


async def test_a_large_call_has_few_operations_under_way(
    cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(window, "COUNT_MAX", 50)
    client = await cluster.client()
    items = {f"k{i}": b"%d" % i for i in range(400)}
    assert 0 < await most_under_way(client, asyncio.create_task(client.set_many(items))) <= 50
    assert await client.get_many(items) == items
    assert 0 < await most_under_way(client, asyncio.create_task(client.delete_many(items))) <= 50
    assert await client.get_many(items) == {}
    fields = client.within("maps").map_("m")
    # The write of the map's base is one more operation.
    assert 0 < await most_under_way(client, asyncio.create_task(fields.set_many(items))) <= 51
    assert await fields.items() == items


async def test_large_values_are_under_way_a_few_at_a_time(
    cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(window, "COST_BYTES_MAX", 1000)
    monkeypatch.setattr(window, "SMALL_BYTES", 0)
    client = await cluster.client()
    items = {f"k{i}": bytes(300) for i in range(40)}
    assert 0 < await most_under_way(client, asyncio.create_task(client.set_many(items))) <= 4
    assert await client.get_many(items) == items


async def test_exact_writes_are_under_way_a_few_at_a_time(
    cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(window, "COST_BYTES_MAX", 4 * window.EXACT_BYTES)
    client = (await cluster.client()).within("exact")
    items = {f"k{i}": b"v" for i in range(20)}
    call = asyncio.create_task(client.set_many(items))
    while not call.done():
        assert len(client._engine._core._exact._waiting) <= 4
        await asyncio.sleep(0)
    await call
    assert await client.get_many(items) == items


async def test_the_callers_time_bounds_the_whole_call(cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """The caller's time limit holds for the whole call.

    The error separates unsent keys from those with unknown outcome.
    """
    monkeypatch.setattr(window, "COUNT_MAX", 2)
    client = (await cluster.client()).namespace(timeout=0.5)
    await client.namespace(timeout=60).set("before", b"v")
    await asyncio.gather(*(cluster.kill(node) for node in (0, 1)))
    with pytest.raises(OutcomeUnknown) as told:
        await client.set_many({f"k{i}": b"v" for i in range(5)})
    kinds = [type(told.value.failed[f"k{i}"]) for i in range(5)]
    assert kinds == [OutcomeUnknown, OutcomeUnknown, Unavailable, Unavailable, Unavailable]


async def test_more_keys_than_are_allowed_are_refused_before_anything_is_sent(cluster: LocalCluster) -> None:
    client = await cluster.client()
    with pytest.raises(Misuse, match="at most 100000"):
        await client.get_many([f"k{i}" for i in range(100_001)])


# --- full sizes ---


@pytest.mark.slow
@pytest.mark.timeout(600)
async def test_a_hundred_thousand_keys() -> None:
    async with LocalCluster(tls=False, processes=True) as cluster:
        client = await cluster.client(timeout=60)
        items = {f"product:{i}": b"x" * 100 for i in range(100_000)}
        await client.set_many(items)
        assert await client.get_many(items) == items
        await client.delete_many(items)
        assert await client.get_many(items) == {}


@pytest.mark.slow
@pytest.mark.timeout(300)
async def test_two_hundred_values_of_a_mebibyte() -> None:
    async with LocalCluster(tls=False, processes=True, bytes_max=1 << 30) as cluster:
        client = await cluster.client(timeout=60)
        items = {f"page:{i}": bytes([i]) * MIB for i in range(200)}
        await client.set_many(items)
        assert await client.get_many(items) == items


async def test_a_string_is_refused_as_a_list_of_keys(client: Client) -> None:
    near = client.near(staleness=1)
    for call in (client.get_many, client.delete_many, near.get_many, near.delete_many):
        with pytest.raises(InvalidKey, match="into a list"):
            await call("ab")
