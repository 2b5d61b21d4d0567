"""pytest fixtures. Put `pytest_plugins = ["quorumcache.testing.pytest_plugin"]` into conftest.py.

In a test with one of these fixtures, clients that take their cluster from the environment get the fixture's.
The async fixtures need pytest-asyncio. The plugin warns if a lying node of any `LocalCluster` told no lie.
The word PYTEST_DONT_REWRITE allows an import of this module before pytest loads it.
"""

from __future__ import annotations

import asyncio
import warnings
from collections.abc import AsyncIterator, Iterator
from importlib.util import find_spec
from typing import Any

import pytest

from quorumcache.client import Client
from quorumcache.client.environment import REDIRECTS
from quorumcache.client.sync.client import SyncClient
from quorumcache.testing.local import LIAR_JUDGES, LocalCluster
from quorumcache.testing.redirect import Redirect


class NoLieWarning(UserWarning):
    """A node was to lie, but got no request that its lie applies to."""


def warn_if_no_lie(node: int, behaviour: str, told: int) -> None:
    """Give a `NoLieWarning` if `told` is 0."""
    if not told:
        warnings.warn(
            f"node {node} had the behaviour {behaviour!r} but told no lie, so this test proves nothing about liars. "
            "Choose another lie, or add calls that it applies to: 'stale' needs a read of a key that was written twice",
            NoLieWarning,
            stacklevel=3,
        )


def pytest_configure() -> None:
    """Begin to judge the lying nodes of all clusters."""
    LIAR_JUDGES.append(warn_if_no_lie)


def pytest_unconfigure() -> None:
    """Undo `pytest_configure`."""
    LIAR_JUDGES.remove(warn_if_no_lie)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_call() -> None:
    """Also hide a cluster that a later fixture has put into the environment."""
    for redirect in REDIRECTS[1:]:  # The first one is outside tests.
        redirect.set_variables()


@pytest.fixture(autouse=True)
def _quorumcache_first(request: pytest.FixtureRequest) -> None:
    """Start the test's cluster before its other fixtures. Their setup and cleanup would reach the shell's cluster."""
    for name in request.fixturenames:
        if name in ("quorumcache_sync_cluster", "quorumcache_cluster"):
            request.getfixturevalue(name)


@pytest.fixture
def quorumcache_options() -> dict[str, Any]:
    """Provide the arguments of each test's `LocalCluster`. Override or parametrize this fixture."""
    return {}


@pytest.fixture
def quorumcache_sync_cluster(quorumcache_options: dict[str, Any]) -> Iterator[LocalCluster]:
    """Provide a new cluster of four nodes (f = 1) in a thread. It serves both blocking and async clients."""
    with LocalCluster(**quorumcache_options) as cluster:
        redirect = Redirect(cluster.signed, cluster.writers).begin()
        yield cluster
        redirect.end()


@pytest.fixture
def quorumcache_sync_client(quorumcache_sync_cluster: LocalCluster) -> SyncClient:
    """Provide a blocking client of `quorumcache_sync_cluster` that may write."""
    return quorumcache_sync_cluster.sync_client()


if find_spec("pytest_asyncio"):
    import pytest_asyncio

    @pytest_asyncio.fixture
    async def quorumcache_cluster(quorumcache_options: dict[str, Any]) -> AsyncIterator[LocalCluster]:
        """Provide a new cluster of four nodes (f = 1) in this process for each test."""
        async with LocalCluster(**quorumcache_options) as cluster:
            redirect = Redirect(cluster.signed, cluster.writers, asyncio.get_running_loop()).begin()
            yield cluster
            await asyncio.to_thread(redirect.end)  # Closing a client needs the nodes, which run in this loop.

    @pytest_asyncio.fixture
    async def quorumcache_client(quorumcache_cluster: LocalCluster) -> AsyncIterator[Client]:
        """Provide a client of `quorumcache_cluster` that may write."""
        async with await quorumcache_cluster.client() as client:
            yield client
