"""A `sim.process` that returns ends like a real process."""

import asyncio

import pytest

import sim


async def async_worker(cluster):
    await (await cluster.client()).get_or_set("k", lambda: b"first", lock="exact")


def blocking_worker(cluster):
    cluster.sync_client().get_or_set("k", lambda: b"first", lock="exact")


@pytest.mark.parametrize("worker", [async_worker, blocking_worker])
def test_a_process_stores_its_result_and_releases_its_loaders_lock(worker):
    async def program(cluster):
        cache = await cluster.client()
        await sim.process(worker, cluster)
        assert await cache.get("k") == b"first"
        await cache.delete("k")
        async with asyncio.timeout(5):
            assert await cache.get_or_set("k", lambda: b"second", lock="exact") == b"second"

    sim.check(program, [0], faults=0, round_trip_ms=80)
