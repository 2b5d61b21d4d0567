"""A client can be made without a node and without an event loop. Its first call connects it.

The first call after a fork, or in another event loop, connects it again. A client that is dropped leaves no thread and
no session, and warns about it.
"""

import asyncio
import gc
import os
import pickle
import threading
from collections.abc import Callable

import pytest

from quorumcache.client import Client, SyncClient
from quorumcache.driver.runtime import node_connection
from quorumcache.errors import Misuse, Unavailable
from quorumcache.net.dialing.link import Link
from quorumcache.testing import LocalCluster
from tests.support.wrong_clock import client_with_wrong_clock

forks = pytest.mark.skipif(not hasattr(os, "fork"), reason="this system has no fork")
warns_of_forks = pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")


def in_child(work: Callable[[], object]) -> None:
    """Run `work` in a forked process. Fail unless it returns."""
    child = os.fork()
    if not child:
        answer = 1
        try:
            work()
            answer = 0
        finally:
            os._exit(answer)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0


async def test_a_client_that_was_made_before_its_nodes_connects_at_its_first_calls() -> None:
    cluster = LocalCluster(max_skew=0.02)
    client = Client(cluster.signed, key=cluster.writers["default"], serializer="str")
    other = client.namespace("default", ttl=60)

    @client.cached(ttl=60)
    async def double(text: str) -> str:
        return text * 2

    assert len(client.unreachable) == 4
    with pytest.raises(Unavailable, match=r"only 0 of 4 nodes"):
        await Client.connect(cluster.signed, timeout=0.1)
    async with cluster, client:
        assert await asyncio.gather(client.get("a"), other.set("b", "B"), double("x")) == [None, None, "xx"]
        assert await client.get("b") == "B"
        assert client.unreachable == {}
    with pytest.raises(Misuse, match="closed"):
        await other.get("a")


async def test_the_first_call_takes_its_expiry_from_the_cluster(cluster: LocalCluster) -> None:
    """The first call takes the expiry time from the cluster's clocks, because the machine's clock may be hours off."""
    client = client_with_wrong_clock(cluster, ahead_s=-3600)
    async with client.namespace(ttl=60):
        await client.set("a", b"1", ttl=60)
        assert 50 < (await client.ttl("a") or 0) <= 60


def test_a_client_works_in_one_event_loop_after_the_other(distant_cluster: LocalCluster) -> None:
    client = Client(distant_cluster.signed, key=distant_cluster.writers["default"])

    async def use(value: bytes) -> bytes | None:
        await client.set("k", value)
        return await client.get("k")

    assert [asyncio.run(use(value)) for value in (b"1", b"2")] == [b"1", b"2"]
    asyncio.run(client.close())


@forks
@warns_of_forks
def test_clients_connect_again_in_a_forked_process(distant_cluster: LocalCluster) -> None:
    key = distant_cluster.writers["default"]
    client, blocking = Client(distant_cluster.signed, key=key), SyncClient(distant_cluster.signed, key=key)

    def use() -> None:
        """Read the last value, and write another one."""
        blocking.set("forked", blocking.get("forked", b"") + b"+")
        asyncio.run(client.set("forked", (blocking.get("forked") or b"") + b"-"))

    in_child(use)  # Once before the clients have connected, and once afterwards.
    use()
    in_child(use)
    use()
    assert blocking.get("forked") == b"+-+-+-+-"
    blocking.close()
    asyncio.run(client.close())


async def _drop(clients: list[Client] | list[SyncClient], is_gone: Callable[[], bool]) -> None:
    """Drop the clients, and wait until their threads or sessions are gone."""
    clients.clear()
    async with asyncio.timeout(60):
        while not is_gone():
            gc.collect()
            await asyncio.sleep(0.01)


async def test_a_client_that_is_dropped_ends_its_sessions_and_says_so(cluster: LocalCluster) -> None:
    clients = [await Client.connect(cluster.signed, key=cluster.writers["default"])]
    await clients[0].namespace("default", timeout=5).set("a", b"1")
    links = {link._task for link in clients[0]._engine.links.values()}
    assert links <= asyncio.all_tasks()
    with pytest.warns(ResourceWarning, match="dropped while it was connected"):
        await _drop(clients, lambda: not links & asyncio.all_tasks())


async def test_a_blocking_client_that_is_dropped_ends_its_thread_and_says_so(distant_cluster: LocalCluster) -> None:
    clients = [SyncClient(distant_cluster.signed)]
    assert not _threads()
    clients[0].get("a")
    assert _threads()
    # Hold the thread. If it ends before the finalizer runs, it closes the sessions without a warning.
    pause = threading.Barrier(2, timeout=60)
    clients[0]._twin._engine.loop.call_soon_threadsafe(lambda: (pause.wait(), pause.wait()))
    pause.wait()

    def drop() -> None:
        clients.clear()
        gc.collect()

    with pytest.warns(ResourceWarning, match="dropped while it was connected"):
        drop()
    pause.wait()
    await _drop(clients, lambda: not _threads())


def _threads() -> list[threading.Thread]:
    return [thread for thread in threading.enumerate() if thread.name == "quorumcache client"]


def test_a_client_says_why_it_cannot_be_pickled() -> None:
    cluster = LocalCluster()
    blocking = SyncClient(cluster.signed, key=cluster.writers["default"])
    for client in (Client(cluster.signed), blocking, blocking.namespace(ttl=60)):
        with pytest.raises(Misuse, match="cannot be pickled"):
            pickle.dumps({"cache": client})


def test_a_client_that_never_connected_is_dropped_and_closed_in_silence() -> None:
    signed = LocalCluster().signed
    Client(signed)
    SyncClient(signed)
    SyncClient(signed).close()
    asyncio.run(Client(signed).close())
    gc.collect()


async def test_a_slow_start_does_not_use_up_the_wait_for_the_last_node(monkeypatch: pytest.MonkeyPatch) -> None:
    open_session = Link._open

    async def late(link: Link) -> object:
        await asyncio.sleep(node_connection.STRAGGLERS_WAIT_S + 0.1 * (link.node.index == 3))
        return await open_session(link)

    async with LocalCluster(tls=False) as cluster:
        monkeypatch.setattr(Link, "_open", late)
        assert (await cluster.client()).unreachable == {}


async def test_a_time_that_was_guessed_before_the_connection_does_not_stay_ahead(cluster: LocalCluster) -> None:
    client = client_with_wrong_clock(cluster, ahead_s=3600)
    guessed_us = client.time_us
    async with client:
        await client.set("a", b"1", ttl=60)
        assert await client.get("a") == b"1"
        assert client.time_us < guessed_us - 3000 * 10**6
