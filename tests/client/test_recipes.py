"""The recipes of the manual keep their promises under faults, exactly as they are printed."""

import asyncio
import re
from pathlib import Path

import pytest

import sim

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


@pytest.mark.parametrize("seeds", [range(1), pytest.param(range(1, 6), marks=pytest.mark.thorough)])
@pytest.mark.parametrize("program", [presence, rate_limit, metering])
def test_a_recipe_survives_faults(program, seeds):
    sim.check(program, seeds=seeds)
