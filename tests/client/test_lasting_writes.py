"""Confirmed data stays: in full nodes, beside a write whose caller has left, and beside a second creator."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

import pytest

import sim
from quorumcache import Unavailable
from quorumcache.core.config import NamespaceInfo

pytestmark = pytest.mark.filterwarnings("ignore::sim.NoEffectWarning")


def run(program: Callable[[Any], Awaitable[Any]], **settings: Any) -> Any:
    return sim.check(program, [0], faults=0, events_max=10**8, **settings)[0]


async def fill_with_maps(cache: Any) -> int:
    """Write maps until one is refused at once, and return how many were confirmed."""
    clock = asyncio.get_running_loop().time
    for number in range(100):
        began_s = clock()
        try:
            await cache.map_(f"m{number}").set("x", bytes(40_000))
        except Unavailable as error:
            assert "set-quota" in str(error)  # noqa: PT017
            assert clock() - began_s < 0.1
            return number
    raise AssertionError("the nodes take more than fits")


def test_nodes_full_of_maps_keep_them_and_take_all_that_adds_no_key() -> None:
    async def program(cluster: Any) -> None:
        cache = await cluster.client()
        await cache.counter("sales").add(1000)
        count = await fill_with_maps(cache)
        for number in range(12):
            await asyncio.sleep(1)
            await cache.set(f"page{number}", bytes(40_000))
        await (await cluster.client()).counter("sales").add(1)
        await cache.namespace("exact").set("session", bytes(2000))
        assert await cache.counter("sales").value() == 1001
        assert all([await cache.map_(f"m{number}").get("x") for number in range(count)])
        await cache.map_("m0").set("x", b"1" * 40_000)
        assert await cache.map_("m0").expire(600)
        await cache.map_("m1").remove("x")
        await cache.map_("m2").delete()
        await cache.map_("new").set("x", bytes(40_000))

    run(program, memory_mib=1)


def test_concurrent_writers_do_not_overfill_different_nodes() -> None:
    async def program(cluster: Any) -> None:
        writers = [await cluster.client() for _ in range(4)]
        cluster.inject("; ".join(f"slow client {each + 1} -> n{each} by 30 ms" for each in range(4)))
        calls = [writers[number % 4].map_(f"m{number}").set("x", bytes(50_000)) for number in range(32)]
        outcomes = await asyncio.gather(*calls, return_exceptions=True)
        confirmed = [number for number, each in enumerate(outcomes) if each is None]
        assert confirmed
        await asyncio.sleep(30)
        cluster.inject("kill n3")
        assert all(await asyncio.gather(*(writers[0].map_(f"m{number}").get("x") for number in confirmed)))

    run(program, memory_mib=1)


def test_a_namespace_of_maps_with_a_quota_is_a_cache() -> None:
    async def program(cluster: Any) -> Any:
        cache = await cluster.client()
        await cache.counter("sales").add(7)
        for number in range(30):
            await cache.map_(f"m{number}").set("x", bytes(40_000))
            await asyncio.sleep(1)
        return await cache.counter("sales").value(), len(await cache.map_("m29").get("x"))

    spaces = [NamespaceInfo("counters", "counter"), NamespaceInfo("maps", "map", quota_bytes=700_000)]
    assert run(program, memory_mib=1, namespaces=spaces) == (7, 40_000)


def test_a_counter_that_two_distant_clients_create_never_runs_backwards() -> None:
    async def program(cluster: Any) -> None:
        first, second, reader = [await cluster.client() for _ in range(3)]
        await asyncio.sleep(1)
        cluster.inject("slow client 1 by 150 ms; slow client 2 by 150 ms")

        async def add_later(key: str, pause_s: float) -> None:
            await asyncio.sleep(pause_s)
            await second.counter(key).add(1)

        for step in range(2, 6):
            adds, seen = asyncio.gather(first.counter(f"c{step}").add(100), add_later(f"c{step}", step * 0.075)), []
            while not adds.done():
                seen.append(await reader.counter(f"c{step}").value())
                await asyncio.sleep(0.04)
            await adds
            assert seen == sorted(seen)
            assert await reader.counter(f"c{step}").value() == 101

    run(program)


async def leave(*calls: Awaitable[Any]) -> None:
    with suppress(TimeoutError):
        await asyncio.wait_for(asyncio.gather(*calls), 0.1)


@pytest.mark.parametrize("later", [b"banned", None], ids=["set", "delete"])
@pytest.mark.parametrize("way", ["alone", "behind another", "beside fields", "until the tombstone is reaped"])
def test_a_set_whose_caller_has_left_outbids_no_later_write(way: str, later: bytes | None) -> None:
    async def program(cluster: Any) -> Any:
        early, late = await cluster.client("ada"), await cluster.client("bob")
        await early.set("role", b"user")
        await early.map_("map").set("name", b"0")
        cluster.inject("cut ada")
        others = [early.map_("map").set("name", b"1")] if way == "beside fields" else []
        await leave(early.set("role", b"admin"), *others)
        if way == "behind another":
            await leave(early.set("role", b"owner"))
        await asyncio.sleep(0.4)
        await (late.set("role", later) if later else late.delete("role"))
        await asyncio.sleep(3.8 if "reaped" in way else 0.2)
        cluster.inject("heal")
        await asyncio.sleep(15)
        return await late.get("role")

    assert run(program, writers=["ada", "bob"]) == later


@pytest.mark.parametrize("count", [1, 2])
def test_a_set_whose_caller_has_left_still_replaces_the_value_of_a_loader(count: int) -> None:
    async def program(cluster: Any) -> Any:
        early, late = await cluster.client("ada"), await cluster.client("bob")
        await early.get("price")
        cluster.inject("cut ada")
        for number in range(1, count + 1):
            await leave(early.set("price", b"%d" % number))
        await asyncio.sleep(1)

        async def load() -> bytes:
            return b"old"

        assert await late.get_or_set("price", load, ttl=600) == b"old"
        await asyncio.sleep(0.5)
        cluster.inject("heal")
        await asyncio.sleep(15)
        return await late.get("price")

    assert run(program, writers=["ada", "bob"]) == b"%d" % count


def test_a_set_whose_caller_has_left_passes_a_floor_if_the_old_value_is_still_there() -> None:
    async def program(cluster: Any) -> Any:
        early, late = await cluster.client("ada"), await cluster.client("bob")
        await early.set("price", b"old")
        cluster.inject("cut ada")
        await leave(early.set("price", b"new"))
        await late.delete_many([f"other {number}" for number in range(2000)])
        await asyncio.sleep(4)
        cluster.inject("heal")
        await asyncio.sleep(15)
        return await late.get("price")

    assert run(program, writers=["ada", "bob"]) == b"new"
