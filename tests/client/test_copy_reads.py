"""A near cache without staleness returns what its client would (§4, copies)."""

import asyncio
import time

import pytest

from quorumcache.client import Client, SyncClient
from quorumcache.core.config import NamespaceInfo
from quorumcache.testing import LocalCluster


async def test_writes_of_other_objects_are_seen_at_once(client: Client) -> None:
    near = client.namespace(serializer="json").near()
    assert await near.get_many([]) == {}
    for number in range(3):
        await client.set_many({"a": b"[%d]" % number, "b": b"7"})
        for _ in range(3):
            assert await near.get_many(["a", "b", "none"]) == {"a": [number], "b": 7}
            (await near.get("a")).append("only for this caller")
        await client.delete("a")
        assert await near.get("a", "gone") == "gone"
    assert near.counts["hits"] >= 20
    assert near.peek("b") is None
    await near.close()
    assert near.counts["entries"] == near.counts["bytes"] == 0


async def test_memory_is_bounded(client: Client) -> None:
    values = {f"k{number}": bytes(100) for number in range(20)} | {"large": bytes(10_000)}
    await client.set_many(values)
    few, small = client.near(entries_max=3), client.near(bytes_max=5000)
    for _ in range(3):
        assert await few.get_many(values) == await small.get_many(values) == values
    assert few.counts["entries"] == 3
    assert 0 < small.counts["bytes"] <= 5000


async def test_keys_that_always_change_stop_the_use_of_copies(client: Client) -> None:
    near = client.near()
    await client.set("k", b"0")
    await near.get("k")
    assert near._reads is not None
    for _ in range(52):
        near._reads._copies.note_failure()
    assert [await near.get("k") for _ in range(10)] == [b"0"] * 10
    assert near.counts["hits"] == 0


@pytest.mark.parametrize("lie", ["stale", pytest.param("wrong-answers", marks=pytest.mark.thorough)])
async def test_a_liar_and_a_transaction_leave_no_old_copy(lie: str) -> None:
    spaces = (NamespaceInfo("exact", type="exact"),)
    async with LocalCluster(tls=False, namespaces=spaces, byzantine={0: lie}) as cluster:
        writer = (await cluster.client()).namespace("exact")
        near = (await cluster.client()).namespace("exact").near()
        for number in range(4):
            async with writer.transaction() as transaction:
                transaction.set("a", b"%d" % number)
                transaction.set("b", b"%d" % number)
            for _ in range(4):
                assert await asyncio.gather(near.get("a"), near.get("b")) == [b"%d" % number] * 2
        assert near.counts["hits"]


def test_both_drivers_of_a_blocking_client_keep_copies(sync_client: SyncClient) -> None:
    near, keeper, end_s = sync_client.near(), sync_client._dispatcher.keeper, time.monotonic() + 30
    sync_client.set("near", b"old")
    while keeper.calls_count < 5:
        assert near.get("near") == b"old"
        assert time.monotonic() < end_s, "the blocking driver did not open"
    assert near.counts["entries"] == 2
    sync_client.set("near", b"new")
    assert near.get_many(iter(["near"])) == {"near": b"new"}
    near.clear()
    assert near.counts["entries"] == 0
