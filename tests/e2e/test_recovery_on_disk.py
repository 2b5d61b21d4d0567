"""A node with storage ends a recovery only with all that its peers have reported (§7)."""

import asyncio
import shutil
from typing import Any

import pytest

from quorumcache.core.config import NamespaceInfo
from quorumcache.ops.readiness import wait_until_ready
from quorumcache.storage.sqlite import SqliteStorage
from quorumcache.testing import LocalCluster

QUOTA_BYTES = 1 << 18


def cluster_with(kind: str) -> LocalCluster:
    spaces = [NamespaceInfo("small", type=kind, quota_bytes=QUOTA_BYTES)]
    return LocalCluster(shards=1, namespaces=spaces, storage="sqlite", tls=False, op_time=1)


async def replace_disk(cluster: LocalCluster) -> None:
    await cluster.kill(3)
    shutil.rmtree(cluster.data_directory(3))
    await cluster.restart(3)


@pytest.mark.parametrize("kind", ["register", "map", "exact"])
async def test_a_shard_that_is_larger_than_the_memory_is_recovered_whole(kind: str) -> None:
    async with cluster_with(kind) as cluster:
        client = await cluster.client()
        for number in range(40):
            await (client.map_("k") if kind == "map" else client.namespace("small")).set(f"k{number}", bytes(30_000))
        await replace_disk(cluster)
        node, used = cluster.node(3), []
        slots, stored = node.node.slots, node.stored

        def measured(*answered: Any) -> Any:
            waiting = stored(*answered)
            used.append(slots.memory.bytes_used)
            return waiting

        node.stored = measured  # type: ignore[method-assign]
        assert await wait_until_ready(cluster.configuration, timeout_s=90) == {}
        assert len(slots.current) == 40 + (kind == "map")
        assert 0 < max(used) <= QUOTA_BYTES, "values leave memory as soon as they are written"


@pytest.mark.parametrize("kind", ["register", "exact"])
async def test_a_node_stops_if_it_cannot_store_what_it_has_recovered(
    monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    def fail(*_: Any, adds: bool) -> None:
        if adds:
            raise OSError("no space left")

    async with cluster_with(kind) as cluster:
        await (await cluster.client()).namespace("small").set("k", b"v")
        await asyncio.sleep(1)
        await replace_disk(cluster)
        with monkeypatch.context() as patches:
            patches.setattr(SqliteStorage, "_make_room", fail)
            await asyncio.wait_for(cluster.node(3).failed.wait(), 90)
        assert "cannot store recovered entries" in str(cluster.node(3).failure)
        await cluster.restart(3)
        assert await wait_until_ready(cluster.configuration, timeout_s=90) == {}
        assert (await cluster.status(3))["entries"] == 1


@pytest.mark.parametrize("kind", ["register", "map"])
async def test_shared_paths_outlast_a_restart(kind: str) -> None:
    async with cluster_with(kind) as cluster:
        client = await cluster.client()
        space = client.map_("k") if kind == "map" else client.namespace("small")
        await asyncio.gather(*(space.set(f"k{number}", b"v") for number in range(40)))
        await replace_disk(cluster)
        assert await wait_until_ready(cluster.configuration, timeout_s=90) == {}
        await cluster.restart(3)
        loaded, written = cluster.node(3).node.slots, cluster.node(0).node.slots
        assert {key: held.entry() for key, held in loaded} == {key: held.entry() for key, held in written}
        assert any(held.batch.tree for _, held in loaded)
        assert loaded.memory.bytes_used <= written.memory.bytes_used
