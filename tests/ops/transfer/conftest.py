"""A real Redis server as the source, and a gateway as the target. Both are empty at the start of each test."""

from collections.abc import AsyncIterator, Iterator
from contextlib import aclosing

import pytest
import pytest_asyncio

from quorumcache.gateway.redis import RedisGateway
from quorumcache.ops.transfer import server, values, writer
from tests.support.real_redis import SERVER, real_redis
from tests.support.redis_fixtures import client, cluster, gateway  # noqa: F401
from tests.support.transfers import Peer


@pytest.fixture(scope="module")
def redis_socket() -> Iterator[str]:
    if SERVER is None:
        pytest.skip("there is no redis-server to import from")
    with real_redis() as path:
        yield path


@pytest_asyncio.fixture(loop_scope="module")
async def source(redis_socket: str) -> AsyncIterator[Peer]:
    async with aclosing(Peer(redis_socket)) as peer:
        await peer.run([("FLUSHALL",), ("FUNCTION", "FLUSH")])
        yield peer


@pytest_asyncio.fixture(loop_scope="module")
async def target(gateway: RedisGateway) -> AsyncIterator[Peer]:  # noqa: F811
    async with aclosing(Peer(gateway.port)) as peer:
        await peer.empty()
        yield peer


@pytest.fixture
def small_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make keys of a few hundred bytes large, and repeat commands without a pause."""
    monkeypatch.setattr(values, "READ_BYTES", 256)
    monkeypatch.setattr(writer, "_STEP_BYTES_MAX", 256)
    monkeypatch.setattr(server, "_REPEAT_PAUSE_S", 0)
