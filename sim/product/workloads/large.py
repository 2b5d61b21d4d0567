"""Python programs replace, read and delete values in pages, in a plain or an exact namespace."""

from __future__ import annotations

import asyncio
from functools import partial
from itertools import count
from typing import Final

from quorumcache.client import Client
from quorumcache.core.client.outcome import Found
from quorumcache.core.model import SALT_BYTES
from quorumcache.driver.namespace.paging import PAGE_PREFIX, is_root
from quorumcache.redis_store.executor import sweeper
from quorumcache.redis_store.large_layout import layout_of
from quorumcache.redis_store.listings import stored_keys
from quorumcache.redis_store.structures import long_string
from sim.product.cluster import Cluster
from sim.product.process import current
from sim.product.programs import Programs
from sim.product.registers import Registers
from sim.product.stage import HEALING_S_MAX, Stage

_REPORT_KEYS: Final = ("report0", "report1")


def _value(number: int) -> bytes:
    """Return the value of a write. Every fourth one needs no pages."""
    return b"<%06d>" % number * (1 if number % 4 == 0 else 9 + number % 7)


class _Reports:
    """The keys, and what their writers were told."""

    def __init__(self, stage: Stage, *, is_exact: bool) -> None:
        self._stage = stage
        self._is_exact = is_exact
        self._numbers = count(1)
        self.registers = Registers(stage, "values")

    async def set(self, key: str, client: Client) -> None:
        number, who = next(self._numbers), current().name
        with self.registers.writing({key: number}, who):
            if self._is_exact:
                await client.set(key, _value(number))
                return
            # A plain write that its caller was never told about may leave a miss.
            with self.registers.perhaps_writing({key: None}):
                await client.set(key, _value(number))

    async def delete(self, key: str, client: Client) -> None:
        with self.registers.writing({key: None}, current().name):
            await client.delete(key)

    async def get(self, key: str, client: Client) -> None:
        start_us = self._stage.world.now_us
        value = await client.get(key, strict=True)
        number = None if value is None else int(value[1:7]) if value[1:7].isdigit() else -1
        is_torn = number is not None and value != _value(number)
        self._stage.report.verdict("large-values", f"{key} is not whole: {value!r}" * is_torn)
        self.registers.note_read([key], {key: number}, start_us, current().name)


async def _unused_pages(client: Client) -> int:
    """Sweep, and return the number of the pages that no root names afterwards."""
    await client.sweep()
    space = client._operations
    pages = {space.slot(key) async for keys in stored_keys(space, PAGE_PREFIX) for key in keys}
    for slot in map(space.slot, _REPORT_KEYS):
        if not isinstance(root := await space.read(slot), Found):
            space.check_miss(root, strict=True)
        elif is_root(root.salted):
            layout = layout_of(slot, root.salted[SALT_BYTES:])
            pages -= {layout.owner, *layout.pages}
    return len(pages)


async def run(stage: Stage) -> None:
    """Check that each read has a whole and current value, and that only the needed pages stay."""
    draw = stage.world.random("workload")
    stage.patches.set(long_string, "STRING_PAGE_BYTES", 32)
    stage.patches.set(long_string, "SHORT_BYTES_MAX", 64)
    stage.patches.set(sweeper, "STAGING_S_MAX", 2.0)
    stage.patches.set(sweeper, "PAGE_SWEEP_S", stage.plan.sweep_s)
    cluster, namespace = Cluster(stage), draw.choice(("default", "exact"))
    stage.report.event(f"the values are in the namespace {namespace}")
    reports = _Reports(stage, is_exact=namespace == "exact")
    programs = Programs(cluster, lambda client: client.namespace(namespace))

    async def use() -> None:
        while stage.is_faulty:
            (call,) = draw.choices((reports.set, reports.get, reports.delete), (4, 6, 1))
            await programs.call(partial(call, draw.choice(_REPORT_KEYS)))
            await stage.think()

    stage.start_faults()
    cluster.start_faults()
    await asyncio.gather(*(use() for _ in range(4)))
    await stage.healed()
    for _ in range(round(HEALING_S_MAX / 2)):
        if not (unused_count := await programs.insist(_unused_pages)):
            break
        await asyncio.sleep(2)
    stage.report.verdict("pages-freed", f"{unused_count} pages have no root" * bool(unused_count))
    for key in _REPORT_KEYS:
        await programs.insist(partial(reports.get, key))
    stage.report.verdict("large-values", reports.registers.problem())
