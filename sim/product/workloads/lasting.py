"""Programs race to create counters, sets and maps, and add to them later. Deletions of other keys raise the floors."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Final

from quorumcache.client import Client
from sim.product.cluster import Cluster
from sim.product.programs import Programs
from sim.product.stage import Stage

_SPACES: Final = ("counters", "sets", "maps")
#: Each addition is one bit of a counter.
_ADDITIONS_MAX: Final = 60


class _Collection:
    """A key that nobody deletes. Its additions have numbers."""

    def __init__(self, stage: Stage, number: int) -> None:
        self._stage = stage
        self._name = f"lasting {number}"
        self._space = _SPACES[number % len(_SPACES)]
        self._begun_count = 0
        self._acknowledged: set[int] = set()

    async def add(self, client: Client) -> None:
        number, space = self._begun_count, client.namespace(self._space)
        if number == _ADDITIONS_MAX:
            return
        self._begun_count += 1
        if self._space == "counters":
            await space.counter(self._name).add(1 << number)
        elif self._space == "sets":
            await space.set_(self._name).add(str(number))
        else:
            await space.map_(self._name).set(str(number), b"")
        self._acknowledged.add(number)
        self._stage.report.event(f"addition {number} to {self._name} is acknowledged")

    async def check(self, client: Client) -> None:
        expected, space = self._acknowledged.copy(), client.namespace(self._space)
        if self._space == "counters":
            total = await space.counter(self._name).value(strict=True)
            found = {number for number in range(self._begun_count) if total >> number & 1}
        elif self._space == "sets":
            found = set(map(int, await space.set_(self._name).members(strict=True)))
        else:
            found = set(map(int, await space.map_(self._name).names(strict=True)))
        lost = sorted(expected - found)
        self._stage.report.verdict("lasting-data", f"{self._name} has lost the additions {lost}" if lost else "")


async def run(stage: Stage) -> None:
    """Check that strict reads find every acknowledged addition, during the faults and after them."""
    cluster, draw = Cluster(stage), stage.world.random("workload")
    programs, keys = Programs(cluster, lambda client: client), list[_Collection]()

    async def delete_others(number: int, client: Client) -> None:
        await client.delete_many([f"other {number} {each}" for each in range(4)])

    async def use() -> None:
        while stage.is_faulty:
            keys.append(new := _Collection(stage, len(keys)))
            calls = [new.add, new.add, draw.choice(keys).add, draw.choice(keys).check]
            await asyncio.gather(*map(programs.call, calls), programs.call(partial(delete_others, len(keys))))
            await stage.think()

    stage.start_faults()
    cluster.start_faults()
    await asyncio.gather(use(), use())
    await stage.healed()
    for key in keys:
        await programs.insist(key.add)
        await programs.insist(key.check)
