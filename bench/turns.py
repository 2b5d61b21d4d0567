"""Measures how near many writers of one exact key get to the limit: the rate of writers that take turns without a gap.

Real clients run on virtual time, so the result does not depend on the machine. `python -m bench contention --table`
prints it.
"""

import asyncio
import time
import warnings
from collections.abc import Awaitable, Callable
from functools import partial
from itertools import combinations
from statistics import fmean
from typing import Any, Final, NamedTuple

import sim
from quorumcache import Client, QuorumCacheError

Call = Callable[[Client], Awaitable[object]]

WRITERS_COUNT: Final = 16
#: The writers work for as long as the limit needs for so many calls of each.
_CALLS_EACH: Final = 4
#: A lone writer's time is the mean of so many calls, after two that do not count.
_LONE_CALLS: Final = 8


def regions(*round_trips_ms: float) -> dict[str, Any]:
    """Return the settings for the round trips a-b, a-c and b-c. n0 and n1 are in a. Clients go to a, b, c, a, ..."""
    latencies = dict(zip(combinations("abc", 2), round_trips_ms, strict=True)) | {(x, x): 2 for x in "abc"}
    return {"latencies": latencies, "places": list("aabc"), "client_places": list("abc")}


LAYOUTS: Final = {"2 ms": {"round_trip_ms": 2}, "regions": regions(85, 170, 235)}
FAULTS: Final[dict[str, dict[str, Any]]] = {
    "healthy": {},
    "a dead node": {"timeline": "at 0.5 s kill n0; never heal"},
    "a liar": {"lies": {"n0": "lying-floor"}, "lie_percent": 100},
}


async def incr(cache: Client) -> None:
    """Add 1 to the key "a". So does each of the following calls."""
    await cache.incr("a")


async def update(cache: Client) -> None:
    """Add 1 with a function."""
    await cache.update("a", lambda old: old + 1)


async def lock(cache: Client) -> None:
    """Add 1 with a read and a write under a lock."""
    async with cache.lock("lock", 5, renew=True):
        await cache.set("a", await cache.get("a") + 1)


async def transact(cache: Client) -> None:
    """Move 1 from the key "b"."""

    async def move(transaction: Any) -> None:
        values = await transaction.get_many(["a", "b"])
        transaction.set("a", values["a"] + 1)
        transaction.set("b", values["b"] - 1)

    await cache.transact(move)


class Served(NamedTuple):
    """The calls of each writer that ended in time, and the number of failed calls."""

    counts: list[int]
    failed_count: int

    @property
    def fairness(self) -> float:
        """The calls of the least served writer, divided by those of the most served one."""
        return min(self.counts) / max(*self.counts, 1)


def simulate(program: Callable[[Any], Awaitable[Any]], seed: int = 0, **settings: Any) -> Any:
    """Return the result of `program`, in a run with only the faults that `settings` name."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", sim.NoEffectWarning)  # A lone writer may give the liar no chance.
        return sim.check(program, [seed], faults=0, events_max=1e8, **settings)[0]


async def connect(cluster: Any, count: int) -> list[Client]:
    """Return `count` clients of the exact namespace, in which the keys "a" and "b" are 0."""
    caches = [(await cluster.client(serializer="json")).namespace("exact") for _ in range(count)]
    await asyncio.sleep(2)  # The farthest node connects too, and a dead one dies.
    await caches[0].set_many({"a": 0, "b": 0})
    await asyncio.sleep(2)
    return caches


async def repeat(call: Call, count: int, seconds: float, cluster: Any) -> Served:
    """Let `count` clients make `call` without a gap. Raises AssertionError if the sum is wrong afterwards."""
    caches = await connect(cluster, count)
    end_s = time.monotonic() + seconds
    counts = [0] * count
    errors: list[QuorumCacheError] = []

    async def work(number: int) -> int:
        succeeded = 0
        while time.monotonic() < end_s:
            try:
                await call(caches[number])
            except QuorumCacheError as error:
                errors.append(error)
            else:
                succeeded += 1
                counts[number] += time.monotonic() <= end_s
        return succeeded

    least = sum(await asyncio.gather(*map(work, range(count))))
    assert least <= await caches[0].get("a") <= least + len(errors)
    return Served(counts, len(errors))


async def _lone_times_s(call: Call, places_count: int, cluster: Any) -> list[float]:
    times_s = []
    for cache in await connect(cluster, places_count):
        for _ in range(2):
            await call(cache)
        began_s = time.monotonic()
        for _ in range(_LONE_CALLS):
            await call(cache)
        times_s.append((time.monotonic() - began_s) / _LONE_CALLS)
        await asyncio.sleep(6)  # Work in the background ends.
    return times_s


def measure(call: Call, seed: int, **settings: Any) -> tuple[float, Served]:
    """Return the share of the limit that `WRITERS_COUNT` writers reach, and their calls."""
    places_count = len(settings.get("client_places", "a"))
    lone_s = simulate(partial(_lone_times_s, call, places_count), seed, **settings)
    calls_count = _CALLS_EACH * WRITERS_COUNT
    seconds = calls_count * fmean(lone_s[number % places_count] for number in range(WRITERS_COUNT))
    served = simulate(partial(repeat, call, WRITERS_COUNT, seconds), seed, **settings)
    return sum(served.counts) / calls_count, served


def print_table(seed: int) -> None:
    """Print the share of the limit beside each fault, and the worst fairness and all failures of each row."""
    print(f"| call | nodes | {' | '.join(FAULTS)} | fairness | failed |\n|---|---|{'--:|' * (len(FAULTS) + 2)}")
    for call in (incr, update, lock, transact):
        for name, layout in LAYOUTS.items():
            shares, served = zip(*(measure(call, seed, **layout, **fault) for fault in FAULTS.values()), strict=True)
            figures = " | ".join(f"{each:.2f}" for each in (*shares, min(each.fairness for each in served)))
            failed_count = sum(each.failed_count for each in served)
            print(f"| `{call.__name__}` | {name} | {figures} | {failed_count} |", flush=True)
