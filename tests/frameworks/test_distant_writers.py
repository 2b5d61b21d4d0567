"""A distant client's write ends, although a near one keeps changing the key."""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import pytest

import sim


@pytest.fixture
def backend() -> Callable[[], Any]:
    return partial(pytest.importorskip("quorumcache.frameworks.django").QuorumCache, "", {})


async def beside[T](rival: Callable[[], Awaitable[object]], call: Awaitable[T]) -> T:
    async def repeat() -> None:
        while True:
            await rival()
            await asyncio.sleep(0.1)

    repeating = asyncio.create_task(repeat())
    try:
        return await call
    finally:
        repeating.cancel()


def test_a_large_set_ends_beside_djangos_deletes(backend: Callable[[], Any]) -> None:
    async def program(cluster: Any) -> Any:
        distant, near = await cluster.client(), backend()
        await near.aset("report", 1)
        (key,) = [key async for key in distant.keys("")]
        cluster.inject("slow client 1 by 60 ms")
        await beside(lambda: near.adelete("report"), distant.set(key, bytes(1_100_000)))
        await distant.set(key, bytes(1_100_001))
        return len(await distant.get(key))

    assert sim.check(program, [0], round_trip_ms=2) == [1_100_001]


def test_djangos_touch_ends_beside_steady_sets(backend: Callable[[], Any]) -> None:
    async def program(cluster: Any) -> Any:
        distant = backend()
        await distant.aset("report", 1)
        near = await cluster.client()
        (key,) = [key async for key in near.keys("")]
        value = await near.get(key)
        cluster.inject("slow client 1 by 60 ms")
        return await beside(lambda: near.set(key, value), distant.atouch("report", 100)), await distant.aget("report")

    assert sim.check(program, [0], round_trip_ms=2) == [(True, 1)]
