"""A cluster with an exact namespace, for tests of the client."""

from collections.abc import AsyncIterator

import pytest

from quorumcache.client import Client
from quorumcache.core.config import NamespaceInfo
from quorumcache.testing import LocalCluster


@pytest.fixture
async def exact() -> AsyncIterator[tuple[LocalCluster, Client]]:
    """A cluster with a lying node and an exact namespace, and a client of that namespace."""
    async with LocalCluster(
        tls=False,
        max_skew=0.02,
        grace=0.05,
        namespaces=[NamespaceInfo("locks", "exact")],
        byzantine={3: "stale"},
    ) as cluster:
        yield cluster, (await cluster.client()).namespace("locks")
