"""Fixtures for a Redis gateway with an exact database."""

from collections.abc import AsyncIterator
from typing import Any

import pytest
import pytest_asyncio
from redis.asyncio import Redis

from quorumcache.client import Client
from quorumcache.core.config import NamespaceInfo
from quorumcache.gateway.redis import RedisGateway
from quorumcache.redis_store.database import DatabaseNames
from quorumcache.testing import LocalCluster
from tests.support.redis_gateway import serving

DATABASES = {0: DatabaseNames("locks"), 1: DatabaseNames("default")}


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def client() -> AsyncIterator[Client]:
    spaces = [NamespaceInfo("locks", "exact"), NamespaceInfo("maps", type="map"), NamespaceInfo("other")]
    async with LocalCluster(tls=False, max_skew=0.02, grace=0.05, namespaces=spaces, byzantine={3: "stale"}) as cluster:
        yield await cluster.client()


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def gateway(client: Client) -> AsyncIterator[RedisGateway]:
    async with serving(client, databases=DATABASES) as gateway:
        yield gateway


@pytest_asyncio.fixture(loop_scope="module", params=[2, 3], ids=["RESP2", "RESP3"])
async def r(gateway: RedisGateway, request: pytest.FixtureRequest) -> AsyncIterator[Any]:
    async with Redis(port=gateway.port, protocol=request.param, socket_timeout=None) as connected:
        await connected.flushall()
        yield connected
