"""`touch` succeeds while others keep writing its key."""

import asyncio
from typing import Any

import pytest

import sim


@pytest.mark.parametrize("space", ["default", "exact"])
def test_touch_of_a_busy_key_succeeds_and_undoes_no_write(space: str) -> None:
    async def program(cluster: Any) -> None:
        toucher, writer = [await cluster.client(namespace=space, serializer="json") for _ in range(2)]
        await writer.set("k", count := 0)
        touches = asyncio.gather(*(toucher.touch("k", 60) for _ in range(20)))
        while not touches.done():
            count += 1
            await (writer.incr("k") if space == "exact" else writer.set("k", count, ttl=60))
        assert all(await touches)
        assert await writer.get("k") == count
        assert 0 < await writer.ttl("k") < 61

    sim.check(program, [0], timeline="at 0 s heal")
