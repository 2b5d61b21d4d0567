"""Nodes with more values in storage than in memory: they behave as if all values were in memory."""

import asyncio
import sqlite3
from typing import Any

from quorumcache.client import Client
from quorumcache.core.config import NamespaceInfo
from quorumcache.node import RunningNode
from quorumcache.storage import SqliteStorage
from quorumcache.testing import LocalCluster
from tests.e2e.settled import all_agree, recovered

COUNT = 120
SIZE = 32 << 10
#: Room for the headers of all entries, and for a few values.
MEMORY = 512 << 10


def value_of(number: int) -> bytes:
    return b"%d " % number * (SIZE // 8)


VALUES = {f"k{number}": value_of(number) for number in range(COUNT)}


async def fill(client: Client) -> None:
    keys = list(VALUES)
    for at in range(0, COUNT, 20):
        await client.set_many({key: VALUES[key] for key in keys[at : at + 20]})


def queries_of(node: RunningNode) -> list[int]:
    """Return a list to which each later query of the node's database appends its number of values."""
    storage = node.storage
    assert isinstance(storage, SqliteStorage)
    counts: list[int] = []
    fetch = storage.fetch

    def counted(entries: Any) -> list[bytes]:
        counts.append(len(entries))
        return fetch(entries)

    storage.fetch = counted  # type: ignore[method-assign]
    return counts


async def test_values_that_exceed_memory_stay_readable_also_after_a_restart() -> None:
    async with (
        LocalCluster(storage="sqlite", bytes_max=MEMORY, tls=False, namespaces=()) as cluster,
        await cluster.client() as client,
    ):
        await fill(client)
        assert await client.get_many(list(VALUES)) == VALUES
        await all_agree(cluster)
        for node in range(4):
            status = await cluster.status(node)
            assert (status["entries"], status["evicted"]) == (COUNT, 0)
            assert status["bytes_used"] <= MEMORY
            assert 0 < status["values_in_memory"] < COUNT
            assert status["stored_bytes"] > 2 * MEMORY
        for node in range(4):
            await cluster.kill(node)
        for node in range(4):
            await cluster.restart(node)
            status = await cluster.status(node)
            assert (status["resumed"], status["entries"]) == (True, COUNT)
            assert status["bytes_used"] <= MEMORY
        async with await cluster.client() as again:
            assert await again.get_many(list(VALUES)) == VALUES
            for key in list(VALUES)[:10]:
                assert await again.get(key) == VALUES[key]


async def test_the_values_of_one_frame_are_fetched_with_one_query() -> None:
    """A node loads all values that the answers in a frame need with one query, up to the size of a frame."""
    async with LocalCluster(storage="sqlite", bytes_max=MEMORY, tls=False) as cluster, await cluster.client() as client:
        small = {f"s{number}": b"%0100d" % number for number in range(100)}
        await client.set_many(small)
        await fill(client)
        counts = [queries_of(cluster.node(node)) for node in range(4)]
        found = await asyncio.gather(*(client.get(key) for key in small))
        assert found == list(small.values())
        looks = [len(each) for each in counts]
        fetched = sum(map(sum, counts))
        assert fetched
        assert sum(looks) <= 8, "values must not be loaded one by one"


async def test_a_wiped_node_recovers_from_peers_whose_values_are_on_disk() -> None:
    async with (
        LocalCluster(storage="sqlite", bytes_max=MEMORY, op_time=1.0, tls=False, namespaces=()) as cluster,
        await cluster.client() as client,
    ):
        await fill(client)
        await cluster.kill(3)
        (cluster.data_directory(3) / "entries.sqlite").unlink()
        await cluster.restart(3)
        status = await recovered(cluster, 3)
        assert status["entries"] == COUNT
        assert status["bytes_used"] <= MEMORY
        # Another node is killed, so each read needs node 3.
        await cluster.kill(0)
        assert await client.get_many(list(VALUES)) == VALUES


async def test_keys_with_fields_are_complete_if_some_values_are_only_on_disk() -> None:
    spaces = [NamespaceInfo("map", "map"), NamespaceInfo("set", "set")]
    async with (
        LocalCluster(storage="sqlite", bytes_max=MEMORY, namespaces=spaces, tls=False) as cluster,
        await cluster.client() as client,
    ):
        ages = {f"f{number}": value_of(number)[:2000] for number in range(30)}
        for field, value in ages.items():
            await client.map_("ages").set(field, value)
        await client.set_("members").add("a", "b")
        await fill(client)
        for node in range(4):
            slots = cluster.node(node).node.slots
            base_slot, key = next(iter(slots.keys.items()))
            for _ in range(20):  # Pages move their own values to the disk first.
                slots.values.cool_one(slots.memory.pool_of(base_slot))
            assert not all(held.salted for held in key.fields.values())
        assert await client.map_("ages").items() == ages
        assert await client.set_("members").members() == {"a", "b"}
        await client.map_("ages").set("f1", b"new")
        assert await client.map_("ages").get("f1") == b"new"
        assert await client.map_("ages").get("f2") == ages["f2"]


async def test_a_damaged_value_stops_the_node_and_is_never_shown() -> None:
    """A node that reads a damaged value from its database ends, and does not show the value.

    The next start does not trust the database.
    """
    async with (
        LocalCluster(storage="sqlite", bytes_max=MEMORY, tls=False, namespaces=()) as cluster,
        await cluster.client() as client,
    ):
        await fill(client)
        node = cluster.node(0)
        with sqlite3.connect(cluster.data_directory(0) / "entries.sqlite") as database:
            database.execute("UPDATE entries SET salted = zeroblob(length(salted))")
        database.close()
        assert await client.get_many(list(VALUES)) == VALUES  # The other nodes answer.
        request = next(iter(slot for slot, held in node.node.slots if not held.salted))
        node.node.slots.value_of(node.node.slots.current[request])
        assert not node.fetch()
        assert node.failed.is_set()
        assert "not what was written" in str(node.failure)
        await cluster.kill(0)
        await cluster.restart(0)
        assert not cluster.node(0).resumed
