"""Confirmed data stays: in full nodes, beside a write whose caller has left, and beside a second creator."""

import asyncio
import itertools
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

import sim
from quorumcache import DeadLettered, Unavailable
from quorumcache.core.config import NamespaceInfo
from quorumcache.driver.namespace.operations import operations_of
from quorumcache.ops.divergence import diverging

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


def test_a_burst_of_deletions_of_absent_maps_leaves_full_nodes_room_for_exact_keys() -> None:
    async def program(cluster: Any) -> None:
        cache = await cluster.client()
        exact = cache.namespace("exact")
        await fill_with_maps(cache)
        for burst in range(3):
            await asyncio.gather(*(cache.map_(f"absent {burst} {number}").delete() for number in range(100)))
            await exact.set(f"session {burst}", bytes(2000))
        assert await exact.get("session 2") == bytes(2000)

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
@pytest.mark.parametrize("way", ["alone", "behind another", "beside fields"])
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
        await asyncio.sleep(0.2)
        cluster.inject("heal")
        await asyncio.sleep(15)
        return await late.get("role")

    assert run(program, writers=["ada", "bob"]) == later


@pytest.mark.parametrize("way", ["set", "new map", "unknown map", "removal", "later deletion"])
def test_a_write_of_a_map_whose_caller_has_left_undoes_no_later_write(way: str) -> None:
    async def program(cluster: Any) -> Any:
        early, late = [(await cluster.client(writer)).map_("roles") for writer in ("ada", "bob")]
        if way != "new map":
            await (late if way == "unknown map" else early).set("eve", b"user")
        cluster.inject("cut ada")
        await leave(early.remove("eve") if way == "removal" else early.set("eve", b"admin"))
        await asyncio.sleep(1.2)
        await (late.delete() if way == "later deletion" else late.set("eve", b"banned"))
        cluster.inject("heal")
        await asyncio.sleep(15)
        await early.set("joe", b"user")
        return await late.items()

    kept = {} if way == "later deletion" else {"eve": b"banned"}
    assert run(program, writers=["ada", "bob"]) == {**kept, "joe": b"user"}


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


def test_get_of_a_stored_exact_key_never_reports_a_miss() -> None:
    async def program(cluster: Any) -> None:
        exact = await cluster.client(namespace="exact")
        cluster.inject("cut n0")
        await exact.set("leader", b"ada")
        await asyncio.sleep(1)
        cluster.inject("wipe n3; cut n1; cut n0 - n2")
        await asyncio.to_thread(cluster.inject, "heal n0 n3")
        with pytest.raises(Unavailable):
            await exact.get("leader")

    run(program)


@pytest.mark.parametrize("fault", ["kill n3", "wipe n3"])
def test_one_faulty_node_makes_no_miss_of_an_exact_key_raise(fault: str) -> None:
    async def program(cluster: Any) -> Any:
        exact = await cluster.client(namespace="exact")
        await exact.set("leader", b"ada")
        cluster.inject(fault)
        return await exact.get_many(["leader", "missing"])

    assert run(program) == {"leader": b"ada"}


def test_a_short_outage_is_no_overload_after_the_link_got_slower() -> None:
    async def program(cluster: Any) -> None:
        cache = await cluster.client()
        faults = {10: "slow client 1 by 50 ms", 30: "pause n0 n1", 70: "heal"}
        async with asyncio.TaskGroup() as tasks:
            for number in range(80):
                if number in faults:
                    cluster.inject(faults[number])
                tasks.create_task(cache.set(f"key {number}", b"value"))
                await asyncio.sleep(0.05)
        assert await cache.get("key 50") == b"value"

    sim.check(program, seeds=[1], faults=0, round_trip_ms=1)


def test_flush_of_an_outbox_raises_for_a_change_that_becomes_a_dead_letter(tmp_path: Path) -> None:
    async def program(cluster: Any) -> None:
        outbox = (await cluster.client()).outbox(tmp_path, max_age=1)
        cluster.inject("kill n0 n1")
        await outbox.map_("photos").set("last", b"1")
        with pytest.raises(DeadLettered, match="1 of the changes"):
            await outbox.flush("5m")
        cluster.inject("heal")
        await asyncio.sleep(10)
        await outbox.map_("photos").set("next", b"2")
        assert (await outbox.flush("5m")).dead_letters == 1

    run(program)


def test_a_cancelled_change_that_was_queued_counts_as_no_failure() -> None:
    async def program(cluster: Any) -> int:
        exact = await cluster.client(namespace="exact")
        await exact.set("key", b"0")
        cluster.inject("slow client 1 by 200 ms")
        first = asyncio.create_task(exact.update("key", lambda _: b"1"))
        await asyncio.sleep(0.05)
        await leave(exact.update("key", lambda _: b"2"))
        await first
        await asyncio.sleep(5)
        return operations_of(exact).engine.statistics.outcomes["unavailable"]

    assert run(program) == 0


def test_healthy_nodes_do_not_differ_while_a_site_deletes_keys() -> None:
    async def program(cluster: Any) -> list[bool]:
        cache = await cluster.client()

        async def log_out() -> None:
            for second in itertools.count():
                await cache.delete_many([f"session:{second}:{number}" for number in range(30)])
                await asyncio.sleep(1)

        site = asyncio.create_task(log_out())
        await asyncio.sleep(12.5)
        verdicts = []
        for _ in range(5):
            verdicts.append((await diverging(cluster.configuration, timeout_s=5)).all_agree)
            await asyncio.sleep(1)
        site.cancel()
        return verdicts

    assert run(program, round_trip_ms=1) == [True] * 5
