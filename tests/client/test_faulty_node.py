"""One faulty node at most doubles the time of ordinary programs. All runs on virtual time."""

import asyncio
import functools
import time
from collections.abc import Callable
from typing import Any

import networkx as nx
import pytest

import sim
from sim import messages as m


async def watch(cache: Any, me: int, step: int) -> None:
    async with cache.watch(f"key{me}") as changes:
        await cache.set(f"key{me}", step)
        await anext(changes)


async def count(cache: Any, me: int, step: int) -> None:
    await cache.counter("shared").add()
    assert await cache.counter("shared").value() > step


async def elect(cache: Any, me: int, step: int) -> None:
    await cache.namespace("exact").add(f"term{step}", me)


def drops_some(node: Any, source: Any, request: Any, honest: Any) -> Any:
    return None if isinstance(request, m.Changes) and node.draw.random() < 0.2 else honest


def just_in_time(node: Any, source: Any, request: Any, honest: Any) -> Any:
    node.late_us = 190_000 if isinstance(request, m.Changes) else 17_000
    return honest


def first_steps(node: Any, source: Any, request: Any, honest: Any) -> Any:
    return honest if isinstance(request, m.Ping | m.Read | m.Prepare | m.Commit) else None


@functools.cache
def duration_s(call: Callable[..., Any], fault: Any) -> float:
    """Return the time of eight calls of each of three clients, after two calls in which they can learn of the fault."""

    async def repeat(cache: Any, me: int, steps: range) -> None:
        for step in steps:
            await asyncio.sleep((me * step % 5) / 2000)
            await call(cache, me, step)

    async def program(cluster: Any) -> float:
        caches = [await cluster.client(serializer="json") for _ in range(3)]
        await asyncio.sleep(2)
        for steps in (range(2), range(2, 10)):
            began_s = time.monotonic()
            await asyncio.gather(*(repeat(cache, me, steps) for me, cache in enumerate(caches)))
        return time.monotonic() - began_s

    sites = nx.Graph([(a, b, {"round_trip_ms": 2}) for a in range(4) for b in range(a)])
    settings: dict[str, Any] = {"faults": 0}
    if fault in ("kill", "pause"):
        settings = {"timeline": f"at 1 s {fault} n0; at 60 s heal"}
    elif fault:
        settings |= {"lies": {"n0": fault}, "lie_percent": 100}
    return sim.check(program, [0], topology=sites, **settings)[0]


@pytest.mark.parametrize(
    ("call", "fault"),
    [
        (watch, "pause"),
        (watch, drops_some),
        (watch, first_steps),
        (count, "silent"),
        (elect, "kill"),
    ],
)
def test_a_faulty_node_at_most_doubles_the_time(call: Callable[..., Any], fault: Any) -> None:
    assert duration_s(call, fault) <= 2 * duration_s(call, None)


def test_a_slow_node_delays_the_start_of_a_watch_by_the_grace_time_at_most() -> None:
    assert duration_s(watch, just_in_time) <= duration_s(watch, None) + 8 * 0.2
