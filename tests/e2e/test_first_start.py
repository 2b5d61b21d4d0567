"""§7, first start: a founding member that never ran has forgotten nothing, so it takes part at once.

At any later start it may have forgotten something, whatever happened to its storage.
"""

import shutil
from pathlib import Path

import pytest

from quorumcache.client import Client
from quorumcache.core.config import Configuration, NamespaceInfo, amend
from quorumcache.files.founding import Founded, found_cluster, node_key_path
from quorumcache.files.sealrecord import SealRecord, record_beside
from quorumcache.net.serving.http_server import free_ports
from quorumcache.node import RunningNode
from quorumcache.storage import storage_of
from quorumcache.testing import LocalCluster

SPACES = [NamespaceInfo("default"), NamespaceInfo("locks", "exact")]


def founded_in(directory: Path) -> Founded:
    """Found a cluster, and write its files."""
    founded = found_cluster(namespaces=SPACES, shards=8, addresses=[f"127.0.0.1:{port}" for port in free_ports(4)])
    founded.write(directory)
    return founded


def node_of(
    founded: Founded, directory: Path, number: int = 0, configuration: Configuration | None = None, storage: str = ""
) -> RunningNode:
    """Return the node that `quorumcache node` would run with these files."""
    key = founded.nodes[number]
    record = SealRecord(record_beside(node_key_path(directory, f"n{number}")), key.public)
    kept = storage_of("sqlite", directory / "data") if storage == "sqlite" else None
    return RunningNode(configuration or founded.configuration, key, record=record, storage=kept)


async def unsure(node: RunningNode) -> tuple[int, int, bool]:
    """Start a node, and stop it. Return its numbers of recovering and silent shards, and whether it had a floor."""
    await node.start()
    try:
        status = node.status()
        return status["shards_recovering"], status["shards_silent"], bool(status["floor_max_us"])
    finally:
        await node.stop()


async def test_a_new_cluster_takes_writes_and_compare_and_set_at_once(tmp_path: Path) -> None:
    """A freshly founded cluster grants the first attempt of each client. No client has to wait for clocks."""
    founded = founded_in(tmp_path)
    nodes = [node_of(founded, tmp_path, number) for number in range(4)]
    try:
        for node in nodes:
            await node.start()
        async with await Client.connect(founded.signed, key=founded.writers["default"]) as client:
            await client.set("k", b"v")
            assert await client.namespace("locks").add("k", b"mine") is not None
            assert await client.namespace("locks").add("k", b"yours") is None
        for node in nodes:
            assert not any(node.status()["refused"].values())
    finally:
        for node in nodes:
            await node.stop()


@pytest.mark.parametrize("storage", ["memory", "sqlite"])
async def test_only_the_first_start_without_stored_state_skips_recovery(tmp_path: Path, storage: str) -> None:
    founded = founded_in(tmp_path)
    first = node_of(founded, tmp_path, storage=storage)
    assert await unsure(first) == (0, 0, False)
    if storage == "sqlite":
        # With stored state, there is nothing to recover. Without it, the record shows that the node ran before.
        assert await unsure(node_of(founded, tmp_path, storage=storage)) == (0, 0, False)
        shutil.rmtree(tmp_path / "data")
    else:
        assert await unsure(first) == (8, 8, True), "the same object, started again"
    assert await unsure(node_of(founded, tmp_path, storage=storage)) == (8, 8, True)


async def test_a_node_recovers_even_if_its_first_run_ended_before_it_listened(tmp_path: Path) -> None:
    """A node notes its first start in its record before it listens. So the next start is never taken for the first."""
    founded = founded_in(tmp_path)
    node_of(founded, tmp_path)
    assert await unsure(node_of(founded, tmp_path)) == (8, 8, True)


async def test_a_first_start_in_a_later_epoch_needs_recovery(tmp_path: Path) -> None:
    """A member whose first start is in a later epoch has to recover.

    It may have joined in that epoch. Then its group has earlier writes that it lacks, so it needs a floor above these
    writes (§9).
    """
    founded = founded_in(tmp_path)
    after = amend.successor_of(founded.configuration, grace_us=founded.configuration.grace_us + 1)
    assert await unsure(node_of(founded, tmp_path, configuration=after)) == (8, 8, True)


@pytest.mark.parametrize("processes", [False, True])
async def test_a_restarted_node_of_a_local_cluster_recovers(processes: bool) -> None:
    async with LocalCluster(processes=processes, namespaces=SPACES[1:], shards=8, tls=False) as cluster:
        async with await cluster.client(namespace="locks") as client:
            assert await client.add("k", b"v") is not None
        status = [await cluster.status(number) for number in range(4)]
        assert [(each["shards_recovering"], each["shards_silent"]) for each in status] == [(0, 0)] * 4
        await cluster.restart(2)
        again = await cluster.status(2)
        assert (again["shards_recovering"], again["shards_silent"]) == (8, 8)
