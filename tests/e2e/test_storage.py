"""Nodes with storage, as real processes: they are killed, run out of disk space, are stopped and start again.

No acknowledged write is lost, and no grant is forgotten (§3, all requests). A write that cannot be stored is
refused.
"""

import asyncio
import random
import resource
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from quorumcache.client import Client
from quorumcache.core.client.outcome import Failed, Found, Missed, Written
from quorumcache.core.config import NamespaceInfo
from quorumcache.errors import Misuse
from quorumcache.storage import SqliteStorage
from quorumcache.storage.syncing import Syncer
from quorumcache.testing import LocalCluster
from quorumcache.testing.history import History

KEYS = [f"k{i}" for i in range(12)]
ROUNDS = 3


class _Load:
    """Writers and readers that go on, whatever happens to the cluster. All operations are recorded."""

    def __init__(self) -> None:
        self.history = History()
        self.stopping = False
        #: Keys for which f+1 nodes said that there is no value. At least one of these nodes is correct.
        self.lost: list[str] = []
        self._written = 0
        self._more = asyncio.Event()

    async def write(self, client: Client, name: str) -> None:
        assert client.writer is not None
        number = 0
        while not self.stopping:
            number += 1
            key, value = KEYS[number % len(KEYS)], f"{name} {number}".encode()
            began = self.history.announce(key, value, client.writer)
            outcome = await client.write(key, value)
            self.history.end(key, began, outcome)
            if isinstance(outcome, Written):
                self._written += 1
                self._more.set()

    async def more(self, count: int) -> None:
        """Wait until so many more writes are acknowledged."""
        goal = self._written + count
        while self._written < goal:
            self._more.clear()
            await self._more.wait()

    async def read(self, client: Client) -> None:
        number = 0
        while not self.stopping:
            number += 1
            await self.read_once(client, KEYS[number % len(KEYS)])

    async def read_once(self, client: Client, key: str) -> bool:
        began = self.history.begin()
        outcome = await client.read(key)
        self.history.end(key, began, outcome)
        if isinstance(outcome, Missed) and outcome.vouchers > 1:
            self.lost.append(key)
        return isinstance(outcome, Found)


async def _when(cluster: LocalCluster, node: int, fits: Callable[[dict[str, Any]], bool]) -> dict[str, Any]:
    """Return the node's status as soon as `fits` accepts it."""
    for _ in range(2000):
        if fits(status := await cluster.status(node)):
            return status
        await asyncio.sleep(0.02)
    raise AssertionError(f"node {node} did not reach the expected status: {status}")


@pytest.mark.parametrize("durability", [pytest.param("process", marks=pytest.mark.thorough), "power"])
async def test_all_nodes_killed_at_random_points_under_load_lose_nothing_acknowledged(durability: str) -> None:
    """No acknowledged write is lost if all nodes are killed at once, so that none can make up for another."""
    chance = random.Random(7)
    load = _Load()
    async with LocalCluster(
        processes=True,
        writers=("a", "b"),
        op_time=1.0,
        grace=1.0,
        storage="sqlite",
        durability=durability,
        tls=False,
        namespaces=(),
    ) as cluster:
        clients = [await cluster.client(name) for name in ("a", "b", None)]
        for key in KEYS:
            began = load.history.announce(key, b"first", clients[0].writer or b"")
            load.history.end(key, began, await clients[0].write(key, b"first"))
        async with asyncio.TaskGroup() as group:
            for client, name in zip(clients, ("a", "b", None), strict=True):
                group.create_task(load.read(client) if name is None else load.write(client, name))
            try:
                for _ in range(ROUNDS):
                    await load.more(chance.randint(10, 40))
                    await asyncio.sleep(chance.random() / 100)
                    await asyncio.gather(*(cluster.kill(node) for node in range(4)))
                    await asyncio.gather(*(cluster.restart(node) for node in range(4)))
                    assert all([(await cluster.status(node))["resumed"] for node in range(4)])
                await load.more(10)
            finally:
                load.stopping = True
        # A client that connects later finds every key, and no value that is older than the acknowledged one.
        async with await cluster.client(None) as reader:
            for key in KEYS:
                assert await load.read_once(reader, key), key
    verdict = load.history.check()
    assert verdict.is_clean, verdict.examples
    # A read may miss if nodes are away for longer than the grace time. But then at most f nodes vouch for the miss.
    assert not load.lost
    assert verdict.writes > 10 * ROUNDS


async def test_cleanly_stopped_nodes_restart_with_their_data() -> None:
    async with LocalCluster(storage="sqlite", tls=False, namespaces=()) as cluster:
        async with await cluster.client() as client:
            await client.set_many(dict.fromkeys(KEYS, b"kept"))
            await client.delete(KEYS[0])
        for node in range(4):
            await cluster.kill(node)  # A node in this process is not killed, but stopped cleanly.
        for node in range(4):
            await cluster.restart(node)
        assert all([(await cluster.status(node))["resumed"] for node in range(4)])
        async with await cluster.client() as client:
            assert await client.get_many(KEYS) == dict.fromkeys(KEYS[1:], b"kept")
            await client.set(KEYS[0], b"at once: no floor was raised")


async def test_keys_with_fields_come_back_as_they_were() -> None:
    """Keys with fields survive a kill of all nodes: a counter does not run backwards, and a set loses no member."""
    spaces = [NamespaceInfo(kind, kind) for kind in ("counter", "set", "map", "siblings")]
    async with LocalCluster(
        processes=True, storage="sqlite", namespaces=spaces, writers=("a", "b"), tls=False
    ) as cluster:
        for name in ("a", "b"):
            async with await cluster.client(name) as client:
                await client.counter("hits").add(20)
                await client.set_("members").add(name, "both")
                await client.map_("ages").set(name, b"7")
        await asyncio.gather(*(cluster.kill(node) for node in range(4)))
        await asyncio.gather(*(cluster.restart(node) for node in range(4)))
        async with await cluster.client("a") as client:
            assert await client.counter("hits").value() == 40
            assert await client.set_("members").members() == {"a", "b", "both"}
            assert await client.map_("ages").items() == {"a": b"7", "b": b"7"}
            await client.counter("hits").add(2)
            await client.set_("members").remove("both")
            assert await client.counter("hits").value() == 42
            assert await client.set_("members").members() == {"a", "b"}


async def test_a_wiped_or_damaged_node_starts_as_one_without_stored_state() -> None:
    """§7: A node whose database is wiped or damaged sets a floor and recovers.

    Reads go on meanwhile.
    """
    async with (
        LocalCluster(processes=True, storage="sqlite", op_time=3.0, tls=False, namespaces=()) as cluster,
        await cluster.client() as client,
    ):
        await client.set_many(dict.fromkeys(KEYS, b"kept"))
        await cluster.kill(2)
        database = cluster.data_directory(2) / "entries.sqlite"
        for path in (database, Path(f"{database}-wal")):
            path.write_bytes(b"\xff" * path.stat().st_size)
        await cluster.restart(2)
        status = await cluster.status(2)
        assert not status["resumed"]
        assert "damaged" in status["storage_set_aside"]
        assert status["shards_recovering"]
        assert await client.get_many(KEYS) == dict.fromkeys(KEYS, b"kept")
        status = await _when(cluster, 2, lambda status: not status["shards_recovering"])
        assert status["recovered"] == len(KEYS)
        # The recovered entries are stored, so the node has them at once after its next start.
        await cluster.kill(2)
        await cluster.restart(2)
        status = await cluster.status(2)
        assert (status["resumed"], status["entries"], status["shards_recovering"]) == (True, len(KEYS), 0)


@pytest.mark.skipif(sys.platform != "linux", reason="needs prlimit")
async def test_full_disks_refuse_writes_until_there_is_room_and_reads_continue() -> None:
    """If two of four disks are full, writes have no quorum and are refused, and reads go on.

    A refused write does not show up later.
    """
    async with (
        LocalCluster(processes=True, storage="sqlite", op_time=3.0, tls=False, namespaces=()) as cluster,
        await cluster.client() as client,
    ):
        await client.set_many(dict.fromkeys(KEYS, b"before"))
        no_limit = resource.prlimit(cluster.pid(0), resource.RLIMIT_FSIZE)
        for node in (0, 1):
            # A write is complete with three of four nodes, so this node may still lack entries. Wait for them, because
            # it cannot store them after its disk is full.
            await _when(cluster, node, lambda status: status["entries"] == len(KEYS))
            log = cluster.data_directory(node) / "entries.sqlite-wal"
            resource.prlimit(cluster.pid(node), resource.RLIMIT_FSIZE, (log.stat().st_size, no_limit[1]))
        # The nodes may find out only at a commit, so the first write may have an unknown outcome.
        first = await client.write("first", b"before")
        assert isinstance(first, Failed)
        assert "has no room" in first.detail
        refused = await client.write(KEYS[0], b"refused")
        assert isinstance(refused, Failed)
        assert "storage" in refused.detail
        for node in (0, 1):
            status = await cluster.status(node)
            assert not status["storage_takes_writes"]
            assert status["refused"]["FULL"]
        assert await client.get_many(KEYS) == dict.fromkeys(KEYS, b"before")
        await cluster.kill(2)  # Each read needs the nodes with full disks.
        assert await client.get_many(KEYS) == dict.fromkeys(KEYS, b"before")
        await cluster.restart(2)
        for node in (0, 1):
            resource.prlimit(cluster.pid(node), resource.RLIMIT_FSIZE, no_limit)
        for node in (0, 1):
            await _when(cluster, node, lambda status: bool(status["storage_takes_writes"]))
        await client.set_many(dict.fromkeys(KEYS, b"after"))
        for node in range(4):
            await cluster.kill(node)
        for node in range(4):
            await cluster.restart(node)
        async with await cluster.client(None) as reader:
            assert await reader.get_many(KEYS) == dict.fromkeys(KEYS, b"after")


def _syncer(cluster: LocalCluster, node: int) -> Syncer:
    storage = cluster.node(node).storage
    assert isinstance(storage, SqliteStorage)
    assert storage._syncer is not None
    return storage._syncer


async def test_with_power_a_reply_waits_until_its_data_is_on_disk() -> None:
    """With durability "power", a reply leaves only when its data is on the disk.

    Reads of its key wait too, because a value that was returned must not be forgotten. Other reads do not.
    """
    async with (
        LocalCluster(f=0, storage="sqlite", durability="power", tls=False) as cluster,
        await cluster.client() as client,
    ):
        await client.set_many({"k": b"before", "other": b"quiet"})
        reader = await cluster.client()
        syncer, disk = _syncer(cluster, 0), threading.Event()
        at_once = syncer._sync

        def wait() -> None:
            assert disk.wait(30)

        syncer._sync = wait
        writing = asyncio.create_task(client.set("k", b"after"))
        done, _ = await asyncio.wait([writing], timeout=0.3)
        assert not done
        while syncer._running is None:  # noqa: ASYNC110 - nothing announces a sync
            await asyncio.sleep(0.01)
        assert await reader.get("other") == b"quiet"
        reading = asyncio.create_task(reader.get("k"))
        done, _ = await asyncio.wait([reading], timeout=0.3)
        assert not done
        disk.set()
        await writing
        await reading
        syncer._sync = at_once
        assert await client.get("k") == b"after"


async def test_a_node_ends_after_a_failed_sync_and_restarts_without_its_stored_state() -> None:
    async with (
        LocalCluster(storage="sqlite", durability="power", tls=False, namespaces=()) as cluster,
        await cluster.client() as client,
    ):
        await client.set_many(dict.fromkeys(KEYS, b"kept"))

        def fail() -> None:
            raise OSError(5, "Input/output error")

        node = cluster.node(1)
        _syncer(cluster, 1)._sync = fail
        await client.set_many(dict.fromkeys(KEYS, b"newer"))  # The other three nodes are enough.
        async with asyncio.timeout(20):
            await node.failed.wait()
        assert "Input/output" in str(node.failure)
        await cluster.restart(1)
        assert not cluster.node(1).resumed
        assert await client.get_many(KEYS) == dict.fromkeys(KEYS, b"newer")


async def test_a_node_does_not_start_in_another_nodes_data_directory() -> None:
    async with LocalCluster(storage="sqlite", tls=False, namespaces=()) as cluster:
        taken = cluster.data_directory(1)
        await cluster.kill(0)
        cluster._nodes.data_directory = lambda node: taken  # type: ignore[method-assign]
        with pytest.raises(Misuse, match="another process"):
            await cluster.restart(0)
