"""Programs with an outbox under `sim.check`."""

import asyncio
import tempfile
import time
from pathlib import Path
from typing import Any

import pytest

import sim
from quorumcache.core.client.context import ClientContext
from quorumcache.core.messages import Commit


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


@pytest.mark.parametrize("kind", ["set_", "map_"])
@pytest.mark.parametrize("max_age", [None, 2])
def test_an_unconfirmed_write_to_a_new_key_does_not_outlast_its_removal(
    tmp_path: Path, monkeypatch: Any, kind: str, max_age: int | None
) -> None:
    async def program(cluster: Any) -> None:
        cache, directory = await cluster.client(), tempfile.mkdtemp(dir=tmp_path)
        outbox, send, late = cache.outbox(directory), ClientContext.send, []
        with monkeypatch.context() as patch:
            patch.setattr(
                ClientContext, "send", lambda *call: late.append(call) if type(call[2]) is Commit else send(*call)
            )
            key = getattr(cache.outbox(directory, max_age=max_age), kind)("k", ttl=500)
            await (key.add("a") if kind == "set_" else key.set("a", b"1"))
            for _ in range(200):
                if (status := await outbox.status()).dead_letters or (status.problem and not max_age):
                    break
                await asyncio.sleep(0.1)
        await getattr(outbox, kind)("k").remove("a")
        await outbox.flush()
        send(*late[0])
        await cache.get("other")
        await asyncio.sleep(1)
        assert await getattr(cache, kind)("k").size() == 0
        assert 0 < await getattr(cache, kind)("k").ttl() <= 500

    sim.check(program, [0], timeline="at 100 s heal")


@pytest.mark.thorough
@pytest.mark.nightly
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


def test_close_at_any_step_of_a_delivery_loses_no_add(tmp_path: Path) -> None:
    async def job(cluster: Any, reader: Any, step: int) -> int:
        cache = await cluster.client()
        await cache.outbox(tempfile.mkdtemp(dir=tmp_path)).counter(str(step), ttl=2).add(5)
        await asyncio.sleep(step / 10)
        await cache.close()
        return await reader.counter(str(step)).value()

    async def program(cluster: Any) -> list[int]:
        reader = await cluster.client()
        return await asyncio.gather(*(job(cluster, reader, step) for step in range(8)))

    assert sim.check(program, [0], faults=0, round_trip_ms=100) == [[5] * 8]


def test_close_ends_in_its_stated_time_during_an_outage(tmp_path: Path) -> None:
    async def program(cluster: Any) -> None:
        cache = await cluster.client()
        await asyncio.sleep(2)
        await cache.outbox(tempfile.mkdtemp(dir=tmp_path)).counter("n").add()
        async with asyncio.timeout(5.1):
            await cache._couriers.close()

    sim.check(program, [0], timeline="at 1 s cut client 1; at 30 s heal")
