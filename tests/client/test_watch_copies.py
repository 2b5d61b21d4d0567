"""A copy that follows a watch ends up with the writers' last values. All tests run on virtual time."""

import asyncio
import time
from typing import Any

import pytest
from msgspec.structs import replace

import sim
from quorumcache import Gap, Unavailable
from quorumcache.core.config import NamespaceInfo
from sim import messages as m

TWO_SITES: dict[str, Any] = {"latencies": {("a", "b"): 80}, "places": ["a", "a", "b", "b"], "client_places": ["a"]}
#: The first client is far from the nodes, and the second is beside them.
FAR_WATCHER: dict[str, Any] = {"latencies": {("a", "b"): 100}, "places": ["a"], "client_places": ["b", "a"]}
SPACES: dict[str, Any] = {
    "namespaces": [NamespaceInfo("plain"), NamespaceInfo("exact", type="exact"), NamespaceInfo("p", mode="primary")]
}


def run(program: Any, **settings: Any) -> Any:
    return sim.check(program, [0], **(settings if "timeline" in settings else settings | {"faults": 0}))[0]


async def events_of(watch: Any, quiet_s: float = 10) -> list[Any]:
    """Return all events until none comes for `quiet_s`."""
    events = []
    while (event := await watch.next(quiet_s)) is not None:
        events.append(event)
    return events


@pytest.mark.parametrize("delay_s", [0.24, 0.42, 0.51])
def test_a_deletion_that_a_node_catches_up_on_does_not_follow_a_newer_write(delay_s: float) -> None:
    keys = [f"k{number}" for number in range(200)]

    async def program(cluster: Any) -> list[str]:
        cache = await cluster.client()
        await cache.set_many(dict.fromkeys(keys, b"old"))
        await asyncio.sleep(2)
        await cache.delete_many(keys)
        async with cache.watch("k") as watch:
            await watch.next(20)
            rest = asyncio.create_task(events_of(watch))
            await asyncio.sleep(delay_s)
            await cache.set_many(dict.fromkeys(keys, b"new"))
            last = {event.key: event for event in await rest}
        return [key for key in keys if last[key].deleted]

    # With few shards, the node catches up on many keys at once.
    assert run(program, timeline="at 1 s kill n0; at 5 s heal", shards=16, **TWO_SITES) == []


@pytest.mark.parametrize("kind", ["map_", "set_"])
def test_a_loop_that_polls_gets_all_waiting_changes_of_a_map_or_set(kind: str) -> None:
    names = [f"f{number}" for number in range(100)]

    async def program(cluster: Any) -> set[str]:
        handle = getattr(await cluster.client(), kind)("key")
        seen = set()
        async with handle.watch() as watch:
            await (handle.set_many(dict.fromkeys(names, b"v")) if kind == "map_" else handle.add(*names))
            for _ in range(6):
                seen |= {event.field for event in await events_of(watch, 0)}
                await asyncio.sleep(1)
        return seen - {None}

    assert run(program) == set(names)


def test_the_first_of_many_deleted_maps_does_not_wait_for_the_others() -> None:
    async def program(cluster: Any) -> float:
        cache = await cluster.client()
        maps = [cache.map_(f"m{number}") for number in range(30)]
        await asyncio.gather(*(each.set("a", b"v") for each in maps))
        await asyncio.sleep(1)
        async with cache.namespace("maps").watch("m") as watch:
            await asyncio.gather(*(each.delete() for each in maps))
            began_s = time.monotonic()
            await watch.next()
            return time.monotonic() - began_s

    assert run(program, round_trip_ms=80) < 0.5


def test_reads_of_invented_changes_do_not_hold_up_real_ones() -> None:
    def invents(node: sim.Liar, source: int, request: m.Request, honest: m.Reply) -> m.Reply:
        if not isinstance(honest, m.ChangesReply) or not honest.headers:
            return honest
        return replace(honest, headers=[honest.headers[0].replace(b"k:true", b"k:%04d" % x) for x in range(300)])

    async def program(cluster: Any) -> float:
        cache = await cluster.client()
        async with cache.watch("k:") as watch:
            await cache.set("k:true", b"first")
            await events_of(watch, 1)
            await cache.set("k:true", b"second")
            began_s = time.monotonic()
            await watch.next(300)
            return time.monotonic() - began_s

    assert run(program, round_trip_ms=120, liars=["n0"], lies=[invents], lie_percent=100) < 1


@pytest.mark.parametrize("space", ["plain", "exact", "p"])
def test_a_node_that_starts_empty_announces_no_old_keys(space: str) -> None:
    async def program(cluster: Any) -> list[Any]:
        cache = await cluster.client(namespace=space)
        await cache.set_many({f"job:{number}": b"done" for number in range(20)})
        await asyncio.sleep(9)
        async with cache.watch("job:") as watch:
            return await events_of(watch, 20)

    assert run(program, timeline="at 12 s wipe n0; at 13 s heal", **SPACES) == []


def test_a_write_is_reported_if_one_of_its_nodes_is_wiped_and_another_is_out_of_reach() -> None:
    async def program(cluster: Any) -> list[str]:
        watcher, writer = await cluster.client(), await cluster.client()
        async with watcher.watch("k") as watch:
            await asyncio.sleep(2)
            await writer.set("k", b"v")
            await asyncio.sleep(40)
            return [event.key for event in await events_of(watch, 30)]

    # The write reaches n0, n1 and n2. Then n0 loses it, and the watcher cannot reach n1.
    links = "at 1 s cut client 1 - n1; at 1 s cut client 2 - n3"
    assert run(program, timeline=f"{links}; at 3 s wipe n0; at 4 s heal n0; never heal") == ["k"]


@pytest.mark.parametrize("space", ["plain", "exact", "p"])
@pytest.mark.parametrize("expired", [False, True])
def test_a_value_that_expires_before_the_read_gives_one_event_without_a_writer(space: str, expired: bool) -> None:
    async def program(cluster: Any) -> list[Any]:
        cache = await cluster.client(namespace=space)
        async with cache.watch("k", values=True, expired=expired) as watch:
            await cache.set("k", b"v", ttl=1)
            await asyncio.sleep(2)
            return [(event.deleted, event.expired, event.writer) for event in await events_of(watch, 3)]

    assert run(program, **SPACES) == [(True, expired, None)]


def test_a_primary_that_withholds_values_causes_no_deletion() -> None:
    async def program(cluster: Any) -> list[Any]:
        cache = await cluster.client(namespace="p")
        async with cache.watch("k", values=True) as watch:
            for number in range(24):
                await cache.set(f"k{number}", b"v")
            return await events_of(watch, 12)

    runs = sim.check(program, range(6), faults=0, liars=1, lies=["withholds-values"], **SPACES)
    events = [event for each in runs for event in each]
    assert {"gap" if isinstance(event, Gap) else event.value for event in events} == {"gap", b"v"}


@pytest.mark.parametrize("settings", [{}, {"timeline": "at 0 s kill n0; never heal"}], ids=["healthy", "dead node"])
def test_a_value_that_is_evicted_before_the_read_is_no_write_of_none(settings: Any) -> None:
    async def program(cluster: Any) -> list[Any]:
        cache = await cluster.client()
        async with cache.watch("k", values=True) as watch:
            for number in range(50):
                await cache.set(f"k{number}", bytes(20_000))
            return [event for event in await events_of(watch) if not isinstance(event, Gap)]

    events = run(program, memory_mib=0.5, **settings)
    assert {(event.deleted, event.value) for event in events} == {(True, None), (False, bytes(20_000))}


@pytest.mark.parametrize("kind", ["map_", "set_"])
def test_a_member_of_a_new_map_or_set_does_not_come_before_the_deletion_of_the_old_one(kind: str) -> None:
    async def program(cluster: Any) -> list[Any]:
        watcher, writer = await cluster.client(), await cluster.client()
        stock = getattr(writer, kind)("stock")

        async def write(name: str) -> None:
            await (stock.set(name, b"v") if kind == "map_" else stock.add(name))

        await write("milk")
        async with getattr(watcher, kind)("stock").watch(values=True) as watch:
            events = asyncio.create_task(events_of(watch))
            await asyncio.sleep(1)
            await write("tea")
            await asyncio.sleep(0.06)
            await stock.delete()
            await write("tea")
            return [(event.field, event.deleted) for event in await events]

    events = run(program, **FAR_WATCHER)
    assert events[0] == (None, True)
    assert ("tea", False) in events


@pytest.mark.parametrize("heals", [True, False])
def test_a_watch_retries_failed_reads_and_raises_only_in_a_long_outage(heals: bool) -> None:
    async def program(cluster: Any) -> Any:
        watcher, writer = await cluster.client(), await cluster.client()
        async with watcher.watch("k", values=True) as watch:
            event = asyncio.create_task(watch.next(45))
            await asyncio.sleep(3)
            await writer.set("k", b"v")
            try:
                return (await event).value
            except Unavailable:
                return Unavailable

    # The watch hears of the write, and two nodes stop before they get its read.
    slow = "at 2 s slow client 1 -> n1 by 3 s; at 2 s slow client 1 -> n2 by 3 s"
    timeline = f"{slow}; at 4 s pause n1 n2; {'at 20 s heal' if heals else 'never heal'}"
    assert run(program, timeline=timeline, round_trip_ms=1) == (b"v" if heals else Unavailable)


def test_a_strict_listing_of_a_full_cache_names_the_cause_of_its_failure() -> None:
    async def program(cluster: Any) -> int:
        cache = await cluster.client()
        for number in range(200):
            await cache.set(f"k{number * 7 % 60}", bytes(40_000))
            await asyncio.sleep(0.02)
        with pytest.raises(Unavailable, match=r"key 'k\d+'.*evicted.*unreachable: n0.*without strict"):
            await cache.namespace(strict=True).scan("k")
        return len((await cache.scan("k")).keys)

    assert run(program, timeline="at 0 s kill n0; never heal", memory_mib=0.5, shards=4) > 0
