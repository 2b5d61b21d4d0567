"""Four node processes, of which one keeps changing its lie, and a gateway process. `make test-programs` uses them."""

from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from quorumcache.files.founding import NAMESPACES
from quorumcache.testing import LocalCluster
from tests.support.redis_gateway import GatewayProcess

LIAR = 1


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster() -> AsyncIterator[LocalCluster]:
    async with LocalCluster(
        processes=True, storage="sqlite", namespaces=NAMESPACES[1:], byzantine={LIAR: "changing"}, max_skew=1.0
    ) as cluster:
        yield cluster
        assert (await cluster.status(LIAR))["lying"]["told"] > 0


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def gateway(cluster: LocalCluster, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[GatewayProcess]:
    async with GatewayProcess(cluster, tmp_path_factory.mktemp("gateway")) as gateway:
        yield gateway
