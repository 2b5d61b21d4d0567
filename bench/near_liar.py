"""Measures what the nearest node costs a call if it lies, divided by the same with that node dead.

Real clients run on virtual time, so the result does not depend on the machine. `python -m bench faults` prints it.
"""

import asyncio
import math
import sys
import time
import warnings
from collections.abc import Awaitable, Callable, Sequence
from itertools import combinations
from typing import Any, Final, NamedTuple

import sim
from quorumcache import Client

#: The round trips from the client to n0, n1, n2 and n3, in milliseconds.
LAYOUTS: Final = {"regions": (1, 2, 85, 170), "one site": (2, 2, 2, 2)}
#: A liar tells its lie in so many of 100 answers.
PERCENTS: Final = (100, 33)
WARM_UP_COUNT: Final = 5
PAUSE_S: Final = 0.05


class Call(NamedTuple):
    """A kind of call, and how often it is timed. Writes take longer to simulate."""

    make: Callable[[Client], Awaitable[object]]
    count: int


CALLS: Final = {
    "`get`": Call(lambda cache: cache.get("read"), 100),
    "`set`": Call(lambda cache: cache.set("written", b"new"), 20),
    "`incr`": Call(lambda cache: cache.namespace("exact").incr("number"), 20),
    "a counter's `add`": Call(lambda cache: cache.counter("views").add(), 20),
}


class Latency(NamedTuple):
    """Milliseconds, or ratios of them."""

    median: float
    p99: float


def star(round_trips_ms: Sequence[float]) -> dict[str, Any]:
    """Return the simulator's settings for nodes at these round trips. Between two nodes, the longer one applies."""
    places = {f"place {number}": ms for number, ms in enumerate(round_trips_ms)}
    latencies = {("here", place): ms for place, ms in places.items()}
    latencies |= {(a, b): max(places[a], places[b]) for a, b in combinations(places, 2)}
    count = len(places)
    return {"latencies": latencies, "places": list(places), "client_places": ["here"], "nodes": count, "f": count // 3}


async def _timed(cluster: Any, call: Call) -> Latency:
    cache = await cluster.client()
    await asyncio.sleep(1)  # The farthest node connects too.
    times_ms = []
    for _ in range(WARM_UP_COUNT + call.count):
        began_s = time.monotonic()
        await call.make(cache)
        times_ms.append(1000 * (time.monotonic() - began_s))
        await asyncio.sleep(PAUSE_S)
    await cache.close()
    times_ms = sorted(times_ms[WARM_UP_COUNT:])
    return Latency(*(times_ms[math.ceil(share * call.count) - 1] for share in (0.5, 0.99)))


def latencies_beside(round_trips_ms: Sequence[float], names: Sequence[str], **fault: Any) -> dict[str, Latency]:
    """Return the latency of the named calls, each from a new client. `fault` has the simulator's settings."""

    async def program(cluster: Any) -> dict[str, Latency]:
        cache = await cluster.client()
        await asyncio.sleep(1)
        for value in (b"old", b"new"):  # A stale node needs something old to show.
            await cache.set("read", value)
        return {name: await _timed(cluster, CALLS[name]) for name in names}

    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", ".*never told")  # These calls give no occasion for some lies.
        return sim.check(program, [0], **star(round_trips_ms), **fault)[0]


def measure(lies: Sequence[str]) -> dict[str, dict[str, float]]:
    """Print the worst ratios of all `lies` for each layout and call, and return these rows by name."""
    print("| nodes | call | n0 is dead | median | p99 |\n|---|---|--:|--:|--:|")
    rows = {}
    for layout, trips_ms in LAYOUTS.items():
        dead = latencies_beside(trips_ms, list(CALLS), timeline="at 0.5 s kill n0; never heal")
        lying = []
        for lie in lies:
            print(f"{layout}: {lie}", file=sys.stderr, flush=True)
            faults = [{"faults": 0, "lies": {"n0": lie}, "lie_percent": percent} for percent in PERCENTS]
            lying += [latencies_beside(trips_ms, list(CALLS), **fault) for fault in faults]
        for name in CALLS:
            row = rows[f"{layout}, {name}"] = {
                "dead_ms": dead[name].median,
                "median_ratio": max(each[name].median for each in lying) / dead[name].median,
                "p99_ratio": max(each[name].p99 for each in lying) / dead[name].p99,
            }
            print("| {} | {} | {:.3g} ms | {:.2f} | {:.2f} |".format(layout, name, *row.values()), flush=True)
    return rows
