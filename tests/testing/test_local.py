"""`LocalCluster` and its pytest fixtures work as users' tests need them."""

import asyncio
import os
import signal
import threading
from pathlib import Path

import pytest

from quorumcache.client import Client, SyncClient
from quorumcache.errors import Misuse, QuorumCacheError
from quorumcache.files.founding import NAMESPACES
from quorumcache.testing import LocalCluster
from quorumcache.testing.byzantine import LIES, NAMES

pytest_plugins = ["quorumcache.testing.pytest_plugin"]


async def test_the_fixtures_give_a_cluster_and_a_client(
    quorumcache_cluster: LocalCluster, quorumcache_client: Client
) -> None:
    await quorumcache_client.set("k", b"v")
    async with await quorumcache_cluster.client(None) as reader:
        assert await reader.get("k") == b"v"


async def test_in_process_nodes_are_within_reach_and_have_no_signals() -> None:
    """Tests can access nodes in the same process, but cannot pause them."""
    async with LocalCluster() as cluster:
        assert cluster.node(2).info.index == 2
        with pytest.raises(Misuse, match="processes=True"):
            cluster.pause(0)
        with pytest.raises(Misuse, match="no behaviour is called 'rude'"):
            await cluster.make_byzantine(0, "rude")
        with pytest.raises(Misuse, match="no writer 'eve'"):
            await cluster.client("eve")
        await cluster.kill(1)
        with pytest.raises(Misuse, match="node 1 does not run"):
            await cluster.status(1)
        await cluster.restart(1)
        assert (await cluster.status(1))["name"] == "n1"


@pytest.mark.filterwarnings("ignore:.*told no lie")  # No client takes part.
async def test_node_processes_end_with_the_cluster_even_when_paused_or_killed() -> None:
    async with LocalCluster(processes=True, byzantine={3: "honest"}) as cluster:
        pids = [cluster.pid(i) for i in range(4)]
        cluster.pause(0)
        await cluster.make_byzantine(3, "silent")
        assert (await cluster.status(3))["lying"]["behaviour"] == "silent"
        os.kill(pids[1], signal.SIGKILL)
        with pytest.raises(QuorumCacheError, match="has ended"):
            await cluster.status(1)
        with pytest.raises(Misuse, match="out of reach"):
            cluster.node(2)
    for pid in pids:
        with pytest.raises(ProcessLookupError):
            os.kill(pid, 0)


async def test_node_processes_import_nothing_from_the_working_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "random.py").write_text("raise SystemExit('a file of the user')")
    monkeypatch.chdir(tmp_path)
    async with LocalCluster(f=0, processes=True) as cluster:
        assert (await cluster.status(0))["name"] == "n0"


@pytest.mark.filterwarnings("ignore:.*told no lie")  # No client takes part.
async def test_a_changing_node_goes_through_all_lies() -> None:
    seen = set()
    async with LocalCluster(byzantine={0: "changing"}, change_s=0.02) as cluster:
        while len(seen) < len(LIES):
            seen.add((await cluster.status(0))["lying"]["behaviour"])
            await asyncio.sleep(0.005)
    assert seen == {kind.name for kind in LIES}


def test_each_behaviour_has_its_own_one_line_description() -> None:
    assert len(NAMES) == len(set(NAMES)) == len(LIES) + 2
    assert len({kind.lie for kind in LIES}) == len(LIES)
    for kind in LIES:
        assert "\n" not in kind.lie


async def test_nodes_stop_even_if_closing_a_client_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    really_close = Client.close

    async def close_and_fail(self: Client) -> None:
        await really_close(self)
        raise AssertionError("planted")

    monkeypatch.setattr(Client, "close", close_and_fail)
    cluster = await LocalCluster(f=0, tls=False).__aenter__()
    await cluster.client()
    with pytest.raises(AssertionError, match="planted"):
        await cluster.__aexit__(None, None, None)
    host, _, port = cluster.configuration.nodes[0].address.partition(":")
    with pytest.raises(ConnectionRefusedError):
        await asyncio.open_connection(host, port)


def test_a_test_without_asyncio_gets_a_cluster_with_all_types(
    quorumcache_sync_cluster: LocalCluster, quorumcache_sync_client: SyncClient
) -> None:
    assert quorumcache_sync_cluster.configuration.namespaces[1:] == NAMESPACES[1:]
    assert quorumcache_sync_client.namespace("exact").incr("visits") == 1
    quorumcache_sync_cluster.run(quorumcache_sync_cluster.kill(0))
    assert quorumcache_sync_cluster.sync_client(None, namespace="exact").get("visits") == b"1"


def test_a_plain_with_leaves_no_thread() -> None:
    before = set(threading.enumerate())
    with LocalCluster(f=0, tls=False, namespace="exact") as cluster:
        cluster.sync_client().set("k", b"v")
    assert set(threading.enumerate()) <= before
    with pytest.raises(Misuse, match="inside `with"):
        cluster.run(cluster.lies_told())
