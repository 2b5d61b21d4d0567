"""A large plain value is set while the same client writes its key. Time is virtual."""

import asyncio
import os
import random
from collections.abc import Awaitable, Callable

import pytest

from quorumcache.client import Client
from quorumcache.testing import LocalCluster
from tests.support.slow_links import Wire, behind, stay_near

LARGE = os.urandom(1_100_000)
RIVAL = os.urandom(100_000)


async def value_after_large_set(rival: Callable[[Client], Awaitable[object]], calls_per_s: int) -> object:
    stay_near()
    draw = random.Random(1)
    async with (
        LocalCluster(tls=False, max_skew=1) as cluster,
        behind(cluster, [Wire(50)] * 4, with_clients=True),
        await cluster.client() as client,
    ):
        await client.set("k", b"old")
        await asyncio.sleep(8)
        writing = asyncio.create_task(client.set("k", LARGE))
        calls = []
        while not writing.done():
            calls.append(asyncio.ensure_future(rival(client)))
            await asyncio.sleep(draw.expovariate(calls_per_s))
        for call in calls:
            call.cancel()  # Each waiting touch would write the large value again.
        await writing
        return await client.get("k")


async def test_a_large_set_does_not_fail_beside_sets_of_its_client() -> None:
    assert await value_after_large_set(lambda client: client.set("k", RIVAL), 30) in (LARGE, RIVAL)


async def test_a_large_set_is_stored_beside_touches_of_its_client() -> None:
    assert await value_after_large_set(lambda client: client.touch("k", 600), 300) == LARGE


@pytest.mark.parametrize("deletes", [False, True])
async def test_an_earlier_write_that_still_waits_does_not_undo_a_large_set(deletes: bool) -> None:
    async with LocalCluster(tls=False, max_skew=1) as cluster, await cluster.client() as client:
        await asyncio.sleep(8)
        for node in (0, 1):
            await cluster.kill(node)
            await cluster.restart(node)
        await asyncio.sleep(0.4)
        loading = asyncio.create_task(client.get_or_set("k", lambda: b"loaded", 600))  # Its fill waits for floors.
        await asyncio.sleep(0.05)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(client.delete("k") if deletes else client.set("k", b"earlier"), 0.2)
        await client.set("k", LARGE)
        await loading
        assert await client.get("k") == LARGE
