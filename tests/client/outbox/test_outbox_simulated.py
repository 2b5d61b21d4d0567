"""Programs with an outbox under `sim.check`."""

import asyncio
import tempfile
import time
from pathlib import Path
from typing import Any

import sim


def union(values: list[list[int]]) -> list[int]:
    return sorted(set().union(*values))


def test_all_types_arrive_after_a_cut(tmp_path: Path) -> None:
    async def program(cluster: Any) -> None:
        cache, reader = await cluster.client(serializer="json"), await cluster.client(serializer="json")
        outbox = cache.outbox(tempfile.mkdtemp(dir=tmp_path))
        for number in range(20):
            await outbox.counter("visits").add()
            await outbox.set_("seen").add(str(number))
            await outbox.set_("seen").remove(str(number - 1))
            await outbox.map_("last").set("number", number)
            await outbox.siblings("all", merge=union).write([number])
            await asyncio.sleep(1)
        assert await reader.counter("visits").value() <= 3
        await asyncio.sleep(40)
        assert await reader.counter("visits").value() == 20
        assert await reader.set_("seen").members() == {"19"}
        assert await reader.map_("last").items() == {"number": 19}
        assert await reader.siblings("all", merge=union).value() == list(range(20))
        assert (await outbox.status())[:4] == (0, 100, 0, 0)

    sim.check(program, [0], timeline="at 2.5 s cut client 1; at 30 s heal")


def test_blocking_workers_that_are_killed_count_exactly_once(tmp_path: Path) -> None:
    def worker(cluster: Any, directory: str, left: list[int]) -> None:
        outbox = cluster.sync_client().outbox(directory)
        while left:
            outbox.counter("sum").add(left.pop())
            time.sleep(0.3)
        outbox.flush()

    async def program(cluster: Any) -> None:
        directory, left = tempfile.mkdtemp(dir=tmp_path), [10**power for power in range(6)]
        await asyncio.gather(*(sim.process(worker, cluster, directory, left) for _ in range(2)))
        async with sim.calm():
            assert await (await cluster.client()).counter("sum").value() == 111_111

    sim.check(program, range(8))
