"""The last part of the workload `outbox`: disks or whole machines are cloned, and all go on counting."""

import asyncio
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from quorumcache.client.outbox.outbox import Outbox
from quorumcache.errors import DeadLettered
from sim.machines.outbox_files import clone_outbox
from sim.product.world.cluster import Cluster
from sim.product.world.programs import Programs

#: Each add has its own digit of the sum in base 4, so the sum shows how often it has counted.
DIGITS: Final = 23
_KEYS: Final = ("cloned1", "cloned2")
_DISKS_MAX: Final = 3
#: The manual promises the dead letter of a replaced add after this time.
NOTICE_US: Final = 160_000_000


def digit(total: int, place: int) -> int:
    """Return how often the add with this number is in `total`."""
    return abs(total) >> 2 * place & 3


async def drain(outbox: Outbox) -> None:
    """Wait until no change waits. The checker judges the dead letters by itself."""
    with suppress(DeadLettered):
        await outbox.flush()


class Clones:
    """Each add counts once, or at most once if it is in a dead letter.

    A dead letter is allowed only if one incarnation of the outbox runs on two disks.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._stage = cluster.stage
        self._draw = self._stage.world.random("clones")
        self._disks: dict[Path, Programs[Outbox]] = {}
        #: For each add, the disks that have it. The first has accepted it.
        self._adds: dict[str, list[list[Path]]] = {key: [] for key in _KEYS}
        self._with_memory = self._draw.random() < 0.5
        self._mount(self._stage.directory())

    def _mount(self, disk: Path) -> None:
        self._disks[disk] = Programs(self._cluster, lambda client: client.outbox(disk))

    async def use(self) -> None:
        """Add on any disk, and clone it now and then."""
        while self._stage.is_faulty:
            disk = self._draw.choice(list(self._disks))
            await self._disks[disk].call(partial(self._add, disk))
            await self._stage.think()
            if len(self._disks) < _DISKS_MAX and self._draw.random() < 0.3 and any(self._adds.values()):
                await self._clone(disk)

    async def _add(self, disk: Path, outbox: Outbox, key: str = "") -> None:
        if len(adds := self._adds[key := key or self._draw.choice(_KEYS)]) < DIGITS:
            adds.append([disk])
            await outbox.counter(key).add(4 ** (len(adds) - 1))

    async def _race(self, disk: Path, key: str, outbox: Outbox) -> None:
        await self._add(disk, outbox, key)
        await drain(outbox)

    async def _clone(self, disk: Path) -> None:
        clone_outbox(disk, clone := self._stage.directory(), with_memory=self._with_memory)
        self._mount(clone)
        self._stage.report.event("a disk is cloned", "clones")
        for adds in self._adds.values():
            for holders in adds:
                if disk in holders:
                    holders.append(clone)
        key = self._draw.choice(_KEYS)
        await asyncio.gather(*(self._disks[each].call(partial(self._race, each, key)) for each in (disk, clone)))

    async def settle(self) -> None:
        """Deliver everything, and give each disk the promised time to notice a twin."""
        await asyncio.gather(*(programs.insist(drain) for programs in self._disks.values()))
        self._stage.skip(NOTICE_US)
        await asyncio.sleep(5)

    async def problems(self) -> list[str]:
        """Return each breach."""
        problems = []
        undecided = set()
        for programs in self._disks.values():
            for letter in await programs.insist(Outbox.dead_letters):
                adds = self._adds[letter.key]
                places = [place for place in range(len(adds)) if digit(letter.amount, place)]
                undecided |= {(letter.key, place) for place in places}
                has_twin = self._with_memory or any(len(adds[place]) > 1 for place in places)
                if letter.cause != "undecided" or not has_twin:
                    problems.append(f"a needless dead letter: {letter}")
        totals = await self._cluster.client().counter_values(_KEYS)
        for key, adds in self._adds.items():
            for place in range(len(adds) + 1):
                most = int(place < len(adds))
                if not most - ((key, place) in undecided) <= (times := digit(totals[key], place)) <= most:
                    problems.append(f"add {place} of {key!r} counts {times} times")
        return problems
