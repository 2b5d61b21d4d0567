"""The recipes of the manual keep their promises under faults, exactly as they are printed."""

import asyncio
import re
from contextlib import suppress
from pathlib import Path

import pytest

import sim
from quorumcache import OutcomeUnknown, Unavailable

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


async def tags(cluster):
    """A call that begins after an invalidation never gets the previous price."""
    (editor, *readers), price = await clients_of(cluster, 3), {"stored": 0, "invalidated": 0}

    async def load():
        found = price["stored"]
        await asyncio.sleep(0.3)
        return found

    async def read(cache):
        for _ in range(8):
            oldest = price["invalidated"]
            assert await RECIPES["get_tagged"](cache, "menu", ["tea", "shop"], load) >= oldest
            await asyncio.sleep(0.1)

    async def edit():
        for tag in ("tea", "shop", "tea"):
            await asyncio.sleep(0.5)
            price["stored"] += 1
            with suppress(Unavailable, OutcomeUnknown):
                await RECIPES["invalidate_tag"](editor, tag)
                price["invalidated"] = price["stored"]

    await asyncio.gather(edit(), *map(read, readers * 2))


def test_a_tagged_value_ends_if_its_tag_is_lost_or_invalidated_during_the_load():
    async def program(cluster):
        (cache, other), runs = await clients_of(cluster, 2), []

        async def load():
            runs.append(1)
            if len(runs) == 1:
                await RECIPES["invalidate_tag"](other, "tea")
            return len(runs)

        def menu():
            return RECIPES["get_tagged"](cache, "menu", ["tea", "shop"], load)

        await asyncio.sleep(1)
        assert await menu() == 1
        assert await asyncio.gather(*(menu() for _ in range(20))) == [2] * 20
        await RECIPES["invalidate_tag"](other, "milk")
        assert await menu() == 2
        await other.touch("tag:shop", 1)  # The nodes then forget the tag, as after an eviction.
        await asyncio.sleep(30)
        assert [await menu(), await menu()] == [3, 3]

    sim.check(program, seeds=[0], faults=0)


@pytest.mark.parametrize("seeds", [range(1), pytest.param(range(1, 6), marks=pytest.mark.thorough)])
@pytest.mark.parametrize("program", [presence, rate_limit, metering, tags])
def test_a_recipe_survives_faults(program, seeds):
    sim.check(program, seeds=seeds)
