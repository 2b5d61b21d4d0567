"""Write-behind from several processes with one queue, into a database that is slow and fails."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from itertools import count
from typing import Any, Final

from quorumcache.client import Client
from quorumcache.client.backing.behind import ADOPT_S, WriteBehind
from quorumcache.client.backing.queue import DurableQueue
from quorumcache.client.backing.store import Change, Store
from quorumcache.client.sqlite_thread import SqliteThread
from quorumcache.driver.values.arguments import Key
from quorumcache.errors import StoreFailed
from sim.product.checkers.registers import Registers
from sim.product.plan import CLOCK_SKEW_US, log_uniform
from sim.product.world.cluster import Cluster
from sim.product.world.process import current
from sim.product.world.programs import Programs
from sim.product.world.stage import Stage

_KEYS: Final = [f"row{number}" for number in range(12)]
#: Time for the longest pause between two attempts to save, and for taking over the files of dead processes.
_DRAINING_S: Final = 12 + 2 * ADOPT_S


class _Database(Store):
    """A table with a version column. A call may fail before or after it takes effect."""

    def __init__(self, stage: Stage) -> None:
        self.rows: dict[Key, Change] = {}
        self._stage = stage
        self._draw = stage.world.random("database")

    async def load(self, keys: Sequence[Key]) -> Mapping[Key, Any]:
        await self._travel()
        return {key: row.value for key in keys if (row := self.rows.get(key)) and not row.deleted}

    async def save(self, changes: Sequence[Change]) -> list[Key]:
        await self._travel()
        for change in changes:
            if self.rows.get(change.key, change).version <= change.version:
                self.rows[change.key] = change
        self._stage.report.event(f"{current().name} saves {[(each.key, each.value) for each in changes]}")
        outdated = [change.key for change in changes if self.rows[change.key].version > change.version]
        await self._travel()
        return outdated

    async def _travel(self) -> None:
        await asyncio.sleep(log_uniform(self._draw, 0.001, 0.5))
        if self._stage.is_faulty and self._draw.random() < 0.2:
            raise StoreFailed("the connection to the database broke")


def _simulate_files(stage: Stage) -> None:
    """Run SQLite without its thread, and let a process's end unlock its files."""

    @stage.patches.around(DurableQueue, "_open")
    def open_until_the_end(open_file: Any, queue: DurableQueue, *arguments: Any) -> None:
        open_file(queue, *arguments)
        current().on_death.append(queue._close_file)
        current().on_end.append(queue._close_file)

    stage.patches.set(SqliteThread, "_begin", lambda thread: False)


async def run(stage: Stage) -> None:
    """Check that the database ends with the last acknowledged write of each key."""
    cluster, draw, numbers = Cluster(stage), stage.world.random("workload"), count()
    database, file = _Database(stage), stage.directory() / "queue"
    # Between processes, the clocks decide which write is later.
    registers = Registers(stage, "the database", margin_us=2 * CLOCK_SKEW_US)
    _simulate_files(stage)

    def setup(client: Client) -> WriteBehind:
        return WriteBehind(client, database, queue=file, ttl=30, durability="process", batch_max=3)

    async def write(cache: WriteBehind) -> None:
        key, value = draw.choice(_KEYS), None if draw.random() < 0.2 else b"value-%d" % next(numbers)
        with registers.writing({key: value}, current().name):
            await (cache.delete(key) if value is None else cache.set(key, value))

    async def use() -> None:
        while stage.is_faulty:
            await programs.call(write)
            await stage.think()

    programs = Programs(cluster, setup)
    cluster.start_faults(1.0)
    await asyncio.gather(*(use() for _ in range(4)))
    if draw.random() < 0.5:
        await asyncio.gather(*(programs.call(write) for _ in range(6)))
        programs.scale_down()
    await stage.healed()
    await programs.insist(lambda cache: cache.flush())
    await asyncio.sleep(_DRAINING_S)
    found = {str(key): value for key, value in (await database.load(_KEYS)).items()}
    registers.note_read(_KEYS, found, stage.world.now_us, "the checker")
    stage.report.verdict("write-behind", registers.problem())
