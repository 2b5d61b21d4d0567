"""A worker behind an agent gets the same checks and results as a client with its own sessions."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import closing

import pytest

from quorumcache import Client, Misuse, SyncClient
from quorumcache.core.config import NamespaceInfo
from quorumcache.driver.worker import messages as w
from quorumcache.testing import LocalCluster
from tests.support.agents import LocalAgent

SPACES = [NamespaceInfo(kind, type=kind) for kind in ("exact", "siblings")]


@pytest.fixture
async def agent() -> AsyncIterator[LocalAgent]:
    async with LocalCluster(f=0, tls=False, max_skew=0.1, namespaces=SPACES, writers=["default", "other"]) as cluster:
        yield LocalAgent(cluster)


async def test_a_lock_from_before_the_start_of_the_agent_is_refused_if_it_is_too_short(agent: LocalAgent) -> None:
    agent._workers.append(cache := Client(agent=agent.path, namespace="exact"))
    lock = cache.lock("job", ttl=0.1, wait=3)
    await agent.start()
    with pytest.raises(Misuse, match="too short"):
        await lock.acquire()


async def test_a_cas_that_expects_more_than_a_frame_has_a_certain_result(agent: LocalAgent) -> None:
    def swap() -> int | None:
        with closing(SyncClient(agent=agent.path, namespace="exact")) as cache:
            assert cache.cas("file", bytes(w.FRAME_BYTES_MAX + 1), b"") is None
            cache.set("file", b"old")
            return cache.cas("file", b"old", b"new")

    await agent.start()
    assert await asyncio.to_thread(swap)
    assert not agent.running._events["dropped"]


async def test_the_first_sibling_after_a_change_of_the_agents_key_is_written(agent: LocalAgent) -> None:
    cart = (await (await agent.start()).worker(serializer="json")).siblings("cart")
    await cart.write(1)
    await agent.stop()
    agent.options["key"] = agent.cluster.writers["other"]
    await agent.start()
    await cart.write(2)
    assert sorted(await cart.values()) == [1, 2]
