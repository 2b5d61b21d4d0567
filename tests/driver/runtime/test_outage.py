"""If too few nodes for a quorum can be reached, calls fail soon and name the silent nodes.

Calls work again as soon as the nodes are back. In these clusters, operations have 30 s. A call that waited for so long
would exceed the time limit of its test.
"""

import asyncio
from collections.abc import AsyncIterator

import pytest

from quorumcache.client import Client
from quorumcache.core.config import NamespaceInfo
from quorumcache.errors import Unavailable
from quorumcache.net.dialing.link import Link
from quorumcache.testing import LocalCluster

LIMIT_S = 15


@pytest.fixture
async def typed() -> AsyncIterator[LocalCluster]:
    """A cluster with namespaces of several types, whose nodes keep their state over a restart."""
    spaces = [NamespaceInfo("locks", "exact"), NamespaceInfo("counters", "counter")]
    async with LocalCluster(max_skew=0.02, op_time=30.0, grace=0.05, namespaces=spaces, storage="sqlite") as cluster:
        yield cluster


async def test_calls_of_all_kinds_fail_soon_without_a_quorum_and_work_again_with_one(typed: LocalCluster) -> None:
    client = await typed.client()
    await client.set("a", b"1")
    for node in (1, 2):
        await typed.kill(node)
    exact = client.within("locks")
    async with asyncio.timeout(LIMIT_S):
        for call in (
            client.get("a"),
            client.set("a", b"2"),
            client.get_many(["a", "b"]),
            client.scan(),
            client.counter("hits").value(),
            client.counter("hits").add(),
            exact.incr("n"),
            exact.get("n"),
        ):
            with pytest.raises(Unavailable, match=r"silent are n1 at .* \(Connection refused\); n2 at"):
                await call
        await typed.restart(1)
        while client.unreachable.keys() != {"n2"}:  # noqa: ASYNC110 - there is no event for this
            await asyncio.sleep(0.01)
        assert await client.get("a") == b"1"


async def test_a_first_call_fails_soon_and_a_with_statement_waits_for_nodes_that_start() -> None:
    cluster = LocalCluster(max_skew=0.02)
    client = Client(cluster.signed, timeout=60)
    async with asyncio.timeout(LIMIT_S):
        with pytest.raises(Unavailable, match="only 0 of 4 nodes"):
            await client.get("a")
        entering = asyncio.create_task(client.__aenter__())
        await asyncio.sleep(0.7)  # This is longer than a call would wait.
        async with cluster, await entering:
            assert await client.get("a") is None


async def test_requests_that_nobody_waits_for_are_not_sent_after_an_outage(cluster: LocalCluster) -> None:
    """Requests that nobody waits for are not sent after an outage.

    Otherwise an old write could compete with the one that followed it.
    """
    client = await cluster.client()
    link: Link = client._engine.links[3]
    await cluster.kill(3)
    while link.up:  # noqa: ASYNC110 - there is no event for this
        await asyncio.sleep(0.01)
    await client.set("a", b"1")
    assert link._requests.backlog
    link.forget()
    assert not link._requests.backlog
