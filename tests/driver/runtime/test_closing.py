"""Closing a client ends all its calls, so that no thread is left waiting. Closing it twice is no error."""

import asyncio
import os
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from quorumcache.client import Client, SyncClient
from quorumcache.core.client.failures import CLOSED
from quorumcache.driver.flow import window
from quorumcache.driver.pipeline import enqueue_pipeline
from quorumcache.driver.runtime.requests import ReadSlot
from quorumcache.errors import Misuse, QuorumCacheError, Unavailable
from quorumcache.testing import LocalCluster


@pytest.fixture
def own_client(distant_cluster: LocalCluster) -> Iterator[SyncClient]:
    """A blocking client that the test may close."""
    with SyncClient(distant_cluster.signed, key=distant_cluster.writers["default"]) as client:
        yield client


def _watch(client: SyncClient, began: threading.Event) -> None:
    with client.watch("nothing:", interval=60) as watch:
        began.set()
        next(watch)


def _load(client: SyncClient, began: threading.Event) -> None:
    def loader() -> bytes:
        began.set()
        client._thread._own.thread.join(10)  # This takes longer than closing the client.
        return b"v"

    client.get_or_set("k", loader)


@pytest.mark.parametrize("call", [_watch, _load])
def test_closing_ends_the_calls_of_other_threads(
    own_client: SyncClient, call: Callable[[SyncClient, threading.Event], None]
) -> None:
    began = threading.Event()
    with ThreadPoolExecutor(1) as threads:
        calling = threads.submit(call, own_client, began)
        assert began.wait(60)
        own_client.close()
        assert isinstance(calling.exception(10), QuorumCacheError)


def test_closing_a_namespace_client_closes_its_parent_and_may_be_repeated(own_client: SyncClient) -> None:
    with own_client.within("default"):
        pass
    own_client.close()
    with pytest.raises(Misuse, match="closed"):
        own_client.get("k")


@pytest.mark.skipif(not hasattr(os, "fork"), reason="this system has no fork")
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_copy_in_a_forked_process_closes_nothing(own_client: SyncClient) -> None:
    child = os.fork()
    if not child:
        answer = 1
        try:
            own_client.close()
            answer = 0
        finally:
            os._exit(answer)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
    own_client.set("k", b"the parent goes on")


async def test_closing_ends_operations_that_wait_for_the_window(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(window, "COUNT_MAX", 2)
    keys = [str(i) for i in range(5)]
    calls = [asyncio.create_task(call) for call in (client.get_many(keys), *map(client.get, keys))]
    await asyncio.sleep(0)
    await client.close()
    async with asyncio.timeout(5):
        ended = await asyncio.gather(*calls, return_exceptions=True)
    assert all(isinstance(error, Misuse | Unavailable) for error in ended)


async def test_closing_ends_operations_that_wait_in_the_queue_without_a_task(client: Client) -> None:
    space, ended = client._operations, asyncio.get_running_loop().create_future()
    await client.get("connected")
    enqueue_pipeline(space, [ReadSlot(space.slot(str(i))) for i in range(2 * window.COUNT_MAX)], ended)
    assert space.engine.window.waiting_count == 1
    await client.close()
    assert ended.result()[-1] == CLOSED


async def test_a_cancelled_close_still_ends_all_sessions(client: Client) -> None:
    closing = asyncio.create_task(client.close())
    await asyncio.sleep(0)
    closing.cancel()
    await asyncio.wait([closing])
    await client.close()
    assert len(client.unreachable) == 4
