"""The recipes of the manual keep their promises under faults, exactly as they are printed."""

import asyncio
import re
import time
from contextlib import suppress
from pathlib import Path

import pytest

import sim
from quorumcache import LockLost, OutcomeUnknown, Unavailable

PAGE = Path(__file__).resolve().parents[2] / "docs/python/recipes.md"
RECIPES = {}
exec("\n".join(re.findall(r"```python\n(.*?)```", PAGE.read_text(encoding="utf-8"), re.DOTALL)), RECIPES)


async def clients_of(cluster, count):
    return [await cluster.client(serializer="json") for _ in range(count)]


async def presence(cluster):
    (ada, bob, screen), shown = await clients_of(cluster, 3), []
    tasks = [asyncio.create_task(RECIPES["stay_online"](*each)) for each in ((ada, "ada"), (bob, "bob"))]
    await asyncio.sleep(1)
    tasks.append(asyncio.create_task(RECIPES["follow"](screen, shown.append)))
    await asyncio.sleep(5)
    tasks[1].cancel()
    await asyncio.sleep(30)
    async with sim.calm():
        await asyncio.sleep(35)
        assert shown[-1] == {"ada"}
    for task in tasks:
        task.cancel()


async def rate_limit(cluster):
    async def passed(cache, user, window):
        return sum([await RECIPES["allow"](cache, user, 3, window) for _ in range(4)])

    caches = await clients_of(cluster, 2)
    assert sum(await asyncio.gather(*(passed(cache, "ada", "1h") for cache in caches))) <= 3
    async with sim.calm():
        assert await passed(caches[0], "bob", 5) == 3
        await asyncio.sleep(6)
        assert await passed(caches[1], "bob", 5) == 3


async def metering(cluster):
    async def deliver(cache):
        for event in range(3):
            await RECIPES["record"](cache, "ada", event, 10**event)

    caches = await clients_of(cluster, 2)
    await asyncio.gather(*map(deliver, caches))
    async with sim.calm():
        assert await caches[0].namespace("exact").get("used:ada") == 111


async def semaphore(cluster):
    """Return the most holders at one time."""
    spans = []

    async def worker():
        with suppress(LockLost):
            async with RECIPES["semaphore"](await cluster.client(), "exports", 2):
                began_s = time.monotonic()
                await asyncio.sleep(1)
                span = began_s, time.monotonic()
            spans.append(span)

    await asyncio.gather(*(sim.process(worker) for _ in range(5)))
    most = max(sum(began_s <= at_s < ended_s for began_s, ended_s in spans) for at_s, _ in spans)
    assert most <= 2
    return most


def test_a_semaphore_fills_its_places():
    assert sim.check(semaphore, seeds=[0], faults=0) == [2]


async def handed_lock(cluster):
    view, job = await clients_of(cluster, 2)

    async def retried(name, cache, *arguments):
        while True:
            with suppress(Unavailable, OutcomeUnknown):
                return await RECIPES[name](cache, "import", *arguments)
            await asyncio.sleep(1)

    assert await retried("take", view, "first", "1h")
    assert await retried("take", job, "first", "1h")
    assert not await retried("take", view, "second", "1h")
    await retried("release", job, "first")
    assert await retried("take", view, "second", "1h")
    await retried("release", job, "first")  # The queue delivers the job again.
    assert not await retried("take", view, "third", "1h")


@pytest.mark.parametrize("seeds", [range(1), pytest.param(range(1, 6), marks=pytest.mark.thorough)])
@pytest.mark.parametrize("program", [presence, rate_limit, metering, semaphore, handed_lock])
def test_a_recipe_survives_faults(program, seeds):
    sim.check(program, seeds=seeds)
