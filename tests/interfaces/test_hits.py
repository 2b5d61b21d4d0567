"""The loads and round trips of each way of caching. A miss is always safe, so only counting shows that a cache helps.

Each row has two kinds of caller that want the same result, each with a client of its own. Add a row for each new way.
The numbers follow from the manual (docs/reference/performance.md, "Round trips"), and not from a run.
"""

import asyncio
import math
import time
from collections.abc import Awaitable, Callable
from importlib.util import find_spec
from typing import Any, NamedTuple

import pytest

import sim
from quorumcache import Client, ReadThrough

TRIP_MS = 100
TURNS_COUNT = 3
#: The callers of each kind that call at once.
CROWD_COUNT = 20
LARGE = b"v" * ((1 << 20) + 1)

Load = Callable[[], Awaitable[bytes]]
Call = Callable[[], Awaitable[Any]]
Caller = Callable[[Client, Load], Call]


class Row(NamedTuple):
    """`first` meets an empty cache. All calls after it are hits, of `first` and `second` in turn."""

    first: Caller
    second: Caller
    #: The most round trips of the miss: a read, and a write under a lease.
    miss_trips: float = 4
    hit_trips: tuple[int, int] = (1, 1)
    #: The callers of one client share a load.
    crowd_loads: int = 2
    #: The most loads after the crowd. If the result of `second` has won, `first` may be unable to use it.
    reloads: int = 0
    value: bytes = b"tea"
    second_writer: str = "ada"


def get_or_set(namespace: str = "default", **options: Any) -> Caller:
    return lambda cache, load: (
        lambda: cache.namespace(namespace).get_or_set("menu:7", load, 600, eagerness=0, **options)
    )


def cached(*arguments: Any, named: dict[str, Any] | None = None, **options: Any) -> Caller:
    def caller(cache: Client, load: Load) -> Call:
        @cache.cached(ttl=600, eagerness=0, **options or {"version": 1})
        async def menu(number: object, size: int = 1) -> bytes:
            return await load()

        return lambda: menu(*arguments, **named or {})

    return caller


def read_through(cache: Client, load: Load) -> Call:
    rows = ReadThrough(cache, lambda key: load())
    return lambda: rows.get("menu:7")


def in_scope(cache: Client, load: Load) -> Call:
    async def request() -> Any:
        async with cache.scope():
            return [await cache.get_or_set("menu:7", load, 600, eagerness=0) for _ in range(3)][-1]

    return request


def near(**options: Any) -> Caller:
    def caller(cache: Client, load: Load) -> Call:
        copies = cache.near(**options)
        return lambda: copies.get("menu:7")

    return caller


def django(cache: Client, load: Load) -> Call:
    from quorumcache.frameworks.django import QuorumCache

    backend = QuorumCache("", {"OPTIONS": {"serializer": "bytes"}})
    loop = asyncio.get_running_loop()
    loop.run_in_executor(None, backend.get, "other")  # It connects, as the other callers have.
    return lambda: asyncio.to_thread(
        backend.get_or_set, "menu:7", lambda: asyncio.run_coroutine_threadsafe(load(), loop).result()
    )


ROWS = {
    "get_or_set": Row(get_or_set(), get_or_set()),
    "get_or_set of two writers": Row(get_or_set(), get_or_set(), second_writer="bob"),
    "get_or_set with and without stale": Row(get_or_set(stale=60, background=True), get_or_set()),
    # A client's first change of an exact key takes one more round trip.
    "get_or_set of an exact key": Row(get_or_set("exact"), get_or_set("exact"), miss_trips=5 + 1),
    # The miss also takes the lock, in up to 5 round trips, and reads again under it.
    "get_or_set with a lock": Row(get_or_set(lock="exact"), get_or_set(lock="exact"), miss_trips=10, crowd_loads=1),
    "tags in two orders": Row(get_or_set(tags=["a", "b"]), get_or_set(tags=["b", "a"]), miss_trips=7),
    "trust, for its writer and another": Row(get_or_set(trust=["ada"]), get_or_set(trust=["ada"]), second_writer="bob"),
    "trust, and a caller without it": Row(get_or_set(trust=["ada"]), get_or_set(), reloads=1),
    # A hit reads the root, and then the pages. The manual promises no number for the miss.
    "a large result": Row(get_or_set(), get_or_set(), miss_trips=math.inf, hit_trips=(2, 2), value=LARGE),
    "cached, by position and by name": Row(cached(7), cached(named={"number": 7})),
    "cached, with and without a default": Row(cached(7), cached(7, 1)),
    "cached with a label": Row(cached((7, 8)), cached((7, 8))),
    "cached with a template, and get_or_set": Row(cached(7, key="menu:{number}"), get_or_set()),
    "ReadThrough, and get_or_set": Row(read_through, get_or_set()),
    "get_or_set, and three reads in a scope": Row(get_or_set(), in_scope),
    # A near cache loads nothing. Each read confirms its copy, unless the program allows staleness.
    "get_or_set, and a near cache": Row(get_or_set(), near(), crowd_loads=1),
    "get_or_set, and staleness": Row(get_or_set(), near(staleness=600), hit_trips=(1, 0), crowd_loads=1),
}
if find_spec("django"):  # `make test` does not install it.
    # Backends with equal options share one client.
    ROWS["Django's get_or_set"] = Row(django, django, crowd_loads=1)


class Loader:
    """Counts its runs. Each takes `seconds`."""

    def __init__(self, value: bytes, seconds: float) -> None:
        self._value, self._seconds = value, seconds
        self.count = 0

    async def load(self) -> bytes:
        self.count += 1
        await asyncio.sleep(self._seconds)
        return self._value


async def calls_of(cluster: Any, row: Row, loader: Loader) -> tuple[Call, Call]:
    first, second = [await cluster.client(writer) for writer in ("ada", row.second_writer)]
    calls = row.first(first, loader.load), row.second(second, loader.load)
    await asyncio.sleep(3)  # The floors of new nodes pass.
    return calls


async def trips_of(call: Call, value: bytes) -> int:
    began_s = time.monotonic()
    is_right = await call() == value
    trips = round((time.monotonic() - began_s) * 1000 / TRIP_MS)
    assert is_right
    await asyncio.sleep(1)  # A miss may return before its result is stored.
    return trips


def run(program: Callable[[Any], Awaitable[Any]]) -> Any:
    (result,) = sim.check(program, [0], faults=0, round_trip_ms=TRIP_MS, writers=["ada", "bob"])
    return result


@pytest.mark.parametrize("name", ROWS)
def test_two_kinds_of_caller_take_turns(name: str) -> None:
    row = ROWS[name]

    async def program(cluster: Any) -> tuple[int, list[tuple[int, ...]], int]:
        loader = Loader(row.value, 0)
        calls = await calls_of(cluster, row, loader)
        miss_trips = await trips_of(calls[0], row.value)
        await trips_of(calls[1], row.value)  # A near cache gets its copy.
        turns = [tuple([await trips_of(call, row.value) for call in calls]) for _ in range(TURNS_COUNT)]
        return miss_trips, turns, loader.count

    miss_trips, turns, loads_count = run(program)
    assert (loads_count, turns) == (1, [row.hit_trips] * TURNS_COUNT)
    assert miss_trips <= row.miss_trips


@pytest.mark.parametrize("name", ROWS)
def test_a_crowd_calls_at_once(name: str) -> None:
    row = ROWS[name]

    async def program(cluster: Any) -> tuple[int, int]:
        loader = Loader(row.value, 1)
        calls = await calls_of(cluster, row, loader)
        await asyncio.gather(*(call() for call in calls * CROWD_COUNT))
        loads_count = loader.count
        await asyncio.sleep(1)
        hits = await asyncio.gather(*(call() for call in calls[:1] * CROWD_COUNT))
        assert hits.count(row.value) == CROWD_COUNT
        return loads_count, loader.count - loads_count

    loads_count, reloads_count = run(program)
    assert loads_count == row.crowd_loads
    assert reloads_count <= row.reloads
