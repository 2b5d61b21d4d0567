"""pytest fixtures. Put `pytest_plugins = ["quorumcache.testing.pytest_plugin"]` into conftest.py.

In a test with one of these fixtures, clients that take their cluster from the environment get the fixture's.
Other tests get no cluster from the environment, unless `quorumcache_hide_shell` is false.
The async fixtures need pytest-asyncio. The plugin warns if a lying node of any `LocalCluster` told no lie.
The word PYTEST_DONT_REWRITE allows an import of this module before pytest loads it.
"""

import asyncio
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from importlib.util import find_spec
from typing import Any, Final

import pytest

from quorumcache.client import Client
from quorumcache.client.sync.client import SyncClient
from quorumcache.testing.local import LIAR_JUDGES, LocalCluster
from quorumcache.testing.redirect import Redirect
from quorumcache.testing.untold_lies import NoLieWarning as NoLieWarning
from quorumcache.testing.untold_lies import warn_if_no_lie
from quorumcache.under_test import HIDE_OPTION

pytest_plugins: Final = ["quorumcache.early_clients"]
_CLUSTERS: Final = ("quorumcache_sync_cluster", "quorumcache_cluster")
#: The redirects of the running test.
_REDIRECTS: Final[list[Redirect]] = []


def pytest_configure(config: pytest.Config) -> None:
    """Begin to judge the lying nodes of all clusters, and hide the shell's cluster unless the project wants it."""
    LIAR_JUDGES.append(warn_if_no_lie)
    config.add_cleanup(lambda: LIAR_JUDGES.remove(warn_if_no_lie))
    if config.getini(HIDE_OPTION) is not False:
        config.add_cleanup(Redirect().begin().end)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Start the test's cluster before its other fixtures. Their setup and cleanup would reach the shell's cluster."""
    if isinstance(item, pytest.Function | pytest.DoctestItem) and any(name in item.fixturenames for name in _CLUSTERS):
        wider = _wider_fixtures(item)
        item.fixturenames.sort(key=lambda name: (name not in wider, name not in _CLUSTERS))


def _wider_fixtures(item: pytest.Function | pytest.DoctestItem) -> set[str]:
    """Return the test's fixtures that outlast it.

    pytest has no public way to find them. Without the private one, the test's cluster starts before these too.
    """
    try:
        definitions = item._fixtureinfo.name2fixturedefs
    except AttributeError:
        return set()
    return {name for name, found in definitions.items() if found and found[-1].scope != "function"}


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_call() -> None:
    """Also hide a cluster that a later fixture has put into the environment."""
    for redirect in _REDIRECTS:
        redirect.set_variables()


def _begin(redirect: Redirect) -> Redirect:
    _REDIRECTS.append(redirect.begin())
    return redirect


def _end(redirect: Redirect) -> None:
    _REDIRECTS.remove(redirect)
    redirect.end()


@pytest.fixture
def quorumcache_options() -> dict[str, Any]:
    """Provide the arguments of each test's `LocalCluster`. Override or parametrize this fixture."""
    return {}


@pytest.fixture
def quorumcache_sync_cluster(quorumcache_options: dict[str, Any]) -> Iterator[LocalCluster]:
    """Provide a new cluster of four nodes (f = 1) in a thread. It serves both blocking and async clients."""
    with LocalCluster(**quorumcache_options) as cluster:
        redirect = _begin(Redirect(cluster.signed, cluster.writers))
        yield cluster
        _end(redirect)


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
            redirect = _begin(Redirect(cluster.signed, cluster.writers, asyncio.get_running_loop()))
            yield cluster
            # Closing a client needs the nodes, which run in this loop.
            with ThreadPoolExecutor(1, "quorumcache teardown") as own:
                await asyncio.get_running_loop().run_in_executor(own, _end, redirect)

    @pytest_asyncio.fixture
    async def quorumcache_client(quorumcache_cluster: LocalCluster) -> AsyncIterator[Client]:
        """Provide a client of `quorumcache_cluster` that may write."""
        async with await quorumcache_cluster.client() as client:
            yield client
