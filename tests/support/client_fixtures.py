"""Fixtures for tests of the client: clusters in this process, and clients of them.

Most clusters run without TLS, because its handshakes take longer than a typical test. `distant_cluster`, the examples
and the tests of connections in tests/driver/runtime/ use TLS.
"""

import asyncio
import threading
from collections.abc import AsyncIterator, Iterator
from typing import Any

import pytest

from quorumcache.client import Client, SyncClient
from quorumcache.testing import LocalCluster


@pytest.fixture
async def cluster() -> AsyncIterator[LocalCluster]:
    """Four nodes. Operations have enough time even on a busy machine."""
    async with LocalCluster(tls=False, max_skew=0.02, op_time=30.0, grace=0.05) as cluster:
        yield cluster


@pytest.fixture
async def failing_cluster() -> AsyncIterator[LocalCluster]:
    """Four nodes for tests that take some of them down. Operations time out soon, so that tests need not wait."""
    async with LocalCluster(tls=False, max_skew=0.02, op_time=0.7, grace=0.05) as cluster:
        yield cluster


@pytest.fixture
async def client(cluster: LocalCluster) -> Client:
    """A client that reads and writes. The cluster closes it."""
    return await cluster.client()


@pytest.fixture(scope="module")
def distant_cluster() -> Iterator[LocalCluster]:
    """A cluster in its own thread and event loop, for blocking clients."""
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever)
    thread.start()

    def run(coroutine: Any) -> Any:
        return asyncio.run_coroutine_threadsafe(coroutine, loop).result(30)

    async def start() -> LocalCluster:
        return await LocalCluster(max_skew=0.02, grace=0.05).__aenter__()

    try:
        cluster = run(start())
        yield cluster
        run(cluster.__aexit__(None, None, None))
    finally:  # If the thread stayed after a failed start, the tests would never end.
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()


@pytest.fixture(scope="module")
def sync_client(distant_cluster: LocalCluster) -> Iterator[SyncClient]:
    """A blocking client of `distant_cluster`."""
    with SyncClient(distant_cluster.signed, key=distant_cluster.writers["default"]) as client:
        yield client
