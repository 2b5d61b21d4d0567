"""The rows of a caller add up to the time that it has waited, also if it has queued for its turn."""

import asyncio
import contextlib
import time
from functools import partial

import pytest

import sim
from quorumcache import Unavailable

WORLD = {"faults": 0, "round_trip_ms": 10}


async def transact(cache):
    async def add_one(transaction):
        transaction.set("stock", await transaction.get("stock", 0) + 1)

    await cache.transact(add_one)


async def blocking_transact(cache):
    await asyncio.to_thread(cache.transact, lambda each: each.set("stock", each.get("stock", 0) + 1))


async def update(cache):
    await cache.update("stock", lambda old: (old or 0) + 1)


async def update_in_turn(cache):
    async def add_one(old):
        return (old or 0) + 1

    await cache.update("stock", add_one)


async def lock(cache):
    async with cache.lock("stock", ttl=30):
        pass


async def impatient_lock(cache):
    with contextlib.suppress(Unavailable):
        async with cache.lock("stock", ttl=30, wait=0.1):
            pass


@pytest.mark.parametrize("call", [transact, blocking_transact, update, update_in_turn, lock, impatient_lock])
def test_the_rows_of_a_program_include_the_wait_for_a_turn(call):
    async def program(cluster):
        async def write(cache):
            began_s = time.monotonic()
            for _ in range(4):
                await call(cache)
            return 1000 * (time.monotonic() - began_s)

        options = {"namespace": "exact", "serializer": "json"}
        if call is blocking_transact:
            caches = [await asyncio.to_thread(lambda: cluster.sync_client(**options)) for _ in range(6)]
        else:
            caches = [await cluster.client(**options) for _ in range(6)]
        return sum(await asyncio.gather(*map(write, caches)))

    run = sim.run(program=program, **WORLD)
    assert run.verdict.is_clean
    assert run.ops["latency_ms"].sum() == pytest.approx(run.value, rel=0.03)


def test_the_rows_of_drawn_calls_leave_no_gap():
    run = sim.run(key_type="exact", keys=1, clients=8, operations=160, **WORLD)
    for _, own in run.ops[run.ops["phase"] == "faults"].groupby("client"):
        span_ms = (own["end_us"].max() - own["start_us"].min()) / 1000
        assert own["latency_ms"].sum() == pytest.approx(span_ms, rel=0.01)


def test_tasks_of_one_client_count_their_wait_behind_each_other():
    async def program(cluster):
        cache = await cluster.client(namespace="exact", serializer="json")

        async def timed(call):
            began_s = time.monotonic()
            await call(cache)
            return 1000 * (time.monotonic() - began_s)

        return sum(await asyncio.gather(*map(timed, [transact, update_in_turn, transact] * 3)))

    run = sim.run(program=program, **WORLD)
    assert run.ops["latency_ms"].sum() == pytest.approx(run.value, rel=0.03)


@pytest.mark.parametrize("namespace", ["default", "exact"])
def test_the_row_of_a_large_value_includes_the_time_of_its_pages(namespace):
    async def program(cluster):
        cache = await cluster.client(namespace=namespace)
        took_ms = []
        for call in (partial(cache.set, value=bytes(1_100_000)), cache.get) * 2:
            began_s = time.monotonic()
            await call("large")
            took_ms.append(1000 * (time.monotonic() - began_s))
        return took_ms

    run = sim.run(program=program, **WORLD)
    assert list(run.ops["latency_ms"]) == pytest.approx(run.value)
    assert (run.verdict.is_clean, run.summary()["conflict_share"]) == (True, 0)


def test_a_large_write_that_fails_in_its_pages_has_the_row_of_its_key():
    async def program(cluster):
        cache = await cluster.client()
        await asyncio.sleep(2)
        with pytest.raises(Unavailable):
            await cache.set("large", bytes(1_100_000))

    run = sim.run(program=program, timeline="at 1 s cut n0 n1; never heal")
    assert run.ops[["key", "outcome"]].to_numpy().tolist() == [["large", "failed"]]
