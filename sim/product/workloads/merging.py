"""A part of the workload `wear`: clients write numbered items with a merge rule, so that their writes merge the key."""

from __future__ import annotations

import asyncio

from quorumcache.client import Client
from quorumcache.client.collections import crowding, siblings
from sim.product.world.programs import Programs
from sim.product.world.stage import Stage

_NAME = "merged"
_SMALL_BYTES_MAX = 24


def _union(values: list[list[int]]) -> list[int]:
    return sorted(set[int]().union(*values))


class MergedKey:
    """A key of siblings that only grows. An item is *certain* once its write was acknowledged, or read."""

    def __init__(self, stage: Stage, programs: Programs[Client]) -> None:
        self._stage, self._programs = stage, programs
        self._draw = stage.world.random("merging")
        self._count = 0
        self._certain: set[int] = set()
        stage.patches.set(crowding, "CROWDED_COUNT", 3)
        stage.patches.set(crowding, "_LOOK_COUNT", 2)
        stage.patches.set(crowding, "_CLASS_COUNT", 3)
        stage.patches.set(crowding, "_CLASS_ENDS", (16 + _SMALL_BYTES_MAX,))
        stage.patches.set(siblings, "SMALL_BYTES_MAX", _SMALL_BYTES_MAX)

    async def use(self) -> None:
        """Write and read while faults happen."""
        while self._stage.is_faulty:
            await self._programs.call(self._draw.choice((self.add, self.add, self.read)), patience_s=0.2)
            await asyncio.sleep(self._draw.expovariate(10))

    async def add(self, client: Client) -> None:
        """Write the next item. Some values repeat it, so that they count as large."""
        number, self._count = self._count, self._count + 1
        await client.siblings(_NAME, merge=_union).write([number] * self._draw.choice((1, 1, 1, _SMALL_BYTES_MAX)))
        self._certain.add(number)

    async def read(self, client: Client) -> None:
        """Check that the key has all items that were certain when the read began."""
        certain = self._certain.copy()
        found = set(await client.siblings(_NAME, merge=_union).value([]))
        lost = sorted(certain - found)
        self._stage.report.verdict("worn-keys", f"{_NAME} has lost {lost}" if lost else "")
        self._certain |= found
