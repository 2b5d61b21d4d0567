"""Transactions through real sockets, with a lying node."""

import asyncio
import math
from collections.abc import AsyncIterator

import pytest

from quorumcache.client import Client, WatchEvent
from quorumcache.core.config import NamespaceInfo
from quorumcache.driver.exact.transaction import Transaction
from quorumcache.errors import InvalidValue, Misuse, TransactionConflict
from quorumcache.testing import LocalCluster


@pytest.fixture
async def cluster() -> AsyncIterator[LocalCluster]:
    spaces = [NamespaceInfo("exact", "exact"), NamespaceInfo("plain")]
    async with LocalCluster(tls=False, max_skew=0.02, namespaces=spaces, byzantine={3: "stale"}) as running:
        yield running


async def client_of(cluster: LocalCluster) -> Client:
    return (await cluster.client()).namespace("exact", serializer="json")


async def test_writes_appear_at_the_end_and_a_watch_reports_each_once(cluster: LocalCluster) -> None:
    client = await client_of(cluster)
    await client.set("old", 1)
    async with client.watch("new") as watch:
        async with client.transaction() as t:
            t.set("new", await t.get("old"), ttl=600)
            t.delete("old")
            assert await t.get_many(["old", "new"]) == {"new": 1}
            assert await client.get_many(["old", "new"]) == {"old": 1}
        await client.set("newer", 2)
        changes = [await anext(watch), await anext(watch)]
    assert {change.key for change in changes if isinstance(change, WatchEvent)} == {"new", "newer"}
    assert await client.get_many(["old", "new"]) == {"new": 1}
    assert 0 < (await client.ttl("new") or 0) < 601
    with pytest.raises(Misuse, match="not open"):
        t.set("late", 1)
    with pytest.raises(Misuse, match='type "exact"'):
        client.namespace("plain").transaction()


async def test_a_conflict_or_an_error_writes_nothing(cluster: LocalCluster) -> None:
    client = await client_of(cluster)

    async def overtaken(t: Transaction) -> None:
        t.set("b", await t.get("a", 0))
        await client.incr("a")

    def failing(t: Transaction) -> None:
        t.set("b", 1)
        raise KeyError

    def too_large(t: Transaction) -> None:
        t.set("b", 1)
        t.set("c", "x" * ((1 << 20) - 2))

    with pytest.raises(TransactionConflict, match="kept changing") as caught:
        await client.transact(overtaken, wait=0)
    assert "the key 'a' changed" in str(caught.value.__context__)
    with pytest.raises(KeyError):
        await client.transact(failing)
    with pytest.raises(InvalidValue, match="old and the new value of b'c'"):
        await client.transact(too_large)
    assert (await client.scan()).keys == ["a"]


async def test_a_transaction_that_raises_after_inconsistent_reads_is_retried(cluster: LocalCluster) -> None:
    client = await client_of(cluster)

    async def compare(t: Transaction) -> int:
        a: int = await t.get("a", 0)
        if not a:
            await client.set_many({"a": 1, "b": 1})
        assert await t.get("b", 0) == a
        return a

    assert await client.transact(compare) == 1


async def test_rivals_and_plain_increments_lose_nothing(cluster: LocalCluster) -> None:
    clients = [await client_of(cluster) for _ in range(3)]

    async def move(t: Transaction) -> None:
        t.set("a", await t.get("a", 0) - 1)
        t.set("b", await t.get("b", 0) + 1)

    await asyncio.gather(*(job for c in clients for job in (c.transact(move), c.transact(move), c.incr("b", 100))))
    assert await clients[0].transact(lambda t: t.get_many(["a", "b"])) == {"a": -6, "b": 306}


async def test_incr_and_keep_ttl_give_their_ttl_only_to_missing_keys(cluster: LocalCluster) -> None:
    client = await client_of(cluster)
    await client.set_many(dict.fromkeys(["counted", "kept", "replaced", "deleted"], 1), ttl=100)
    await client.set("eternal", 1)
    lives = {"counted": 100, "kept": 100, "replaced": 300, "deleted": 200, "new": 200, "eternal": math.inf}
    async with client.transaction() as t:
        assert (await t.ttl("new"), await t.ttl("eternal")) == (None, math.inf)
        t.set("replaced", 5, ttl=300)
        t.delete("deleted")
        keys = ["counted", "replaced", "deleted", "new", "new", "eternal"]
        assert [await t.incr(key, 2, ttl=200) for key in keys] == [3, 7, 2, 2, 4, 3]
        assert [await t.ttl(key) for key in keys] == pytest.approx([lives[key] for key in keys], abs=20)
        t.set("kept", "text", keep_ttl=True)
    assert {key: await client.ttl(key) for key in lives} == pytest.approx(lives, abs=20)
    assert await client.incr("new") == 5
    with pytest.raises(InvalidValue, match="not an integer"):
        await client.transact(lambda t: t.incr("kept"))
    with pytest.raises(Misuse, match=r'client.namespace\("exact"\)'):
        await client.namespace("plain").incr("new")


@pytest.mark.parametrize("method", ["get", "get_many", "ttl", "incr"])
async def test_a_call_that_nobody_awaits_fails_the_transaction(cluster: LocalCluster, method: str) -> None:
    client, forgotten = await client_of(cluster), []
    for value in range(2):
        await client.set("a", value)

    def forgetful(t: Transaction) -> None:
        forgotten.append(getattr(t, method)("b"))
        t.set("a", 7)

    with pytest.raises(Misuse, match="await"):
        await client.transact(forgetful)
    forgotten[0].close()
    assert await client.get("a") == 1


def reserve(transaction):
    transaction.set("seat", "ada")
    yield


async def reserve_async(transaction):
    transaction.set("seat", "ada")
    yield


async def test_transact_refuses_a_generator_only_if_that_would_use_the_transaction(cluster: LocalCluster) -> None:
    client = await client_of(cluster)
    for function in (reserve, reserve_async, lambda transaction: reserve(transaction)):
        with pytest.raises(Misuse, match=r"nothing was written.*yield"):
            await client.transact(function)

    def take(transaction):
        transaction.set("seat", "bob")
        return (name.upper() for name in ["bob"])

    assert list(await client.transact(take)) == ["BOB"]
    assert await client.get("seat") == "bob"
