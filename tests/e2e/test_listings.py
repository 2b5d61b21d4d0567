"""Listings of real clusters keep the promises of docs/reference/api.md, "Listings"."""

import asyncio

import pytest

from quorumcache.client import Client, SyncClient
from quorumcache.core.config import NamespaceInfo
from quorumcache.driver.values.arguments import Key
from quorumcache.errors import Misuse, PermissionDenied, Unavailable
from quorumcache.files.data_keys import DataKeys
from quorumcache.testing import LocalCluster


async def everything(client: Client) -> set[Key]:
    return {key async for key in client.keys("")}


TYPED = tuple(NamespaceInfo(f"{kind}s", type=kind) for kind in ("counter", "set"))


async def test_pages_keys_and_deletion_of_a_prefix() -> None:
    async with (
        LocalCluster(namespaces=(NamespaceInfo("other"),), tls=False) as cluster,
        await cluster.client() as client,
    ):
        users = {f"user:{i}" for i in range(1500)}
        await client.set_many(dict.fromkeys(users, b"v"))
        await client.set_many({"use": b"v", "user": b"v", "é": b"v"})
        await client.within("other").set("user:0", b"v")
        await client.set("user:brief", b"v", ttl=0.05)
        await asyncio.sleep(0.1)
        first = await client.scan("user:", limit=100)
        assert len(first.keys) == 100
        assert first.cursor is not None
        rest = await client.scan("user:", limit=2000, cursor=first.cursor)
        assert rest.cursor is None
        listed = first.keys + rest.keys
        assert (len(listed), set(listed)) == (1500, users)
        assert [key async for key in client.keys("user:")] == listed, "the order must be fixed"
        assert client.counts["keys_doubted"] == 0
        assert await client.delete_prefix("user:1") == 611
        assert await everything(client) == {u for u in users if not u.startswith("user:1")} | {
            "use",
            "user",
            "é",
        }
        assert await client.get("user:10") is None
        with pytest.raises(Misuse, match="clear"):
            await client.delete_prefix("")
        assert await client.clear() == 1500 - 611 + 3
        assert await client.clear() == 0
        assert await client.within("other").get("user:0") == b"v"


async def test_a_reader_can_list_but_not_clear() -> None:
    async with (
        LocalCluster(tls=False) as cluster,
        await cluster.client() as writer,
        await cluster.client(None) as reader,
    ):
        assert (await reader.scan()).keys == []
        assert await reader.clear() == 0
        await writer.set("k", b"v")
        assert (await reader.scan()).keys == ["k"]
        with pytest.raises(PermissionDenied):
            await reader.clear()


async def test_keys_with_fields_are_listed_and_deleted_as_a_whole() -> None:
    async with LocalCluster(namespaces=TYPED, tls=False) as cluster, await cluster.client() as client:
        for i in range(20):
            await client.counter(f"c{i}").add(i)
            await client.set_(f"s{i}").add("a", "b")
        await client.set_("s0").delete()
        sets = client.within("sets")
        assert set((await sets.scan()).keys) == {f"s{i}" for i in range(1, 20)}
        assert set((await client.within("counters").scan("c1")).keys) == {"c1", *(f"c{i}" for i in range(10, 20))}
        assert client.counts["keys_doubted"] == 0
        assert await sets.delete_prefix("s1") == 11
        assert await client.set_("s10").members() == set()
        assert await client.set_("s2").members() == {"a", "b"}
        assert await sets.clear() == 8


async def test_hidden_keys_can_be_cleared_but_not_listed() -> None:
    hidden = (NamespaceInfo("private", encryption="client", hide_keys=True),)
    async with LocalCluster(namespaces=hidden, tls=False) as cluster:
        keys = DataKeys.generate()
        async with await cluster.client(namespace="private", data_keys=keys) as client:
            await client.set_many({"a": b"1", "b": b"2"})
            for refused in (client.scan(), client.delete_prefix("a")):
                with pytest.raises(Misuse, match="hide"):
                    await refused
            assert await client.clear() == 2
            assert await client.get("a") is None


async def test_a_listing_is_complete_with_one_dead_node_and_one_empty_node() -> None:
    """2f+1 nodes answer a listing, and one of them has no key at all. A read settles each key, so none is missing."""
    async with LocalCluster(op_time=0.5, tls=False) as cluster, await cluster.client() as client:
        names = {f"k{i}" for i in range(50)}
        await client.set_many(dict.fromkeys(names, b"v"))
        slots = cluster.node(2).node.slots
        for slot in list(slots.current):
            slots.put_back(slot, None)
        await cluster.kill(0)
        assert await everything(client) == names
        assert client.counts["keys_doubted"] == 50
        assert await everything(client) == names
        assert client.counts["keys_doubted"] == 50, "the reads must have written the keys back"
        await cluster.kill(1)
        with pytest.raises(Unavailable):
            await client.scan()


async def test_the_blocking_client_lists_too() -> None:
    async with LocalCluster(tls=False) as cluster:

        def run() -> None:
            with SyncClient(cluster.signed, key=cluster.writers["default"]) as client:
                client.set_many({f"k{i}": b"v" for i in range(30)})
                assert set(client.keys()) == {f"k{i}" for i in range(30)}
                page = client.scan("k1", 5)
                assert len(page.keys + client.scan("k1", cursor=page.cursor).keys) == 11
                assert client.delete_prefix("k1") == 11
                assert client.clear() == 19

        await asyncio.to_thread(run)
