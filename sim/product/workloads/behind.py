"""Write-behind from several processes with one queue, into a database that is slow and fails.

First the processes race on the same keys under faults. Then they take turns while nothing fails.

Checkers `write-behind`, `cache-agrees` and `turns`: the database ends with the last acknowledged write, and the cache
agrees. Without faults, workers in turn read the last write.
"""

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import count
from typing import Any, Final

from quorumcache.client import Client
from quorumcache.client.backing.behind import ADOPT_S, WriteBehind
from quorumcache.client.backing.queue import DurableQueue
from quorumcache.client.backing.store import Change, Store
from quorumcache.client.sqlite_thread import SqliteThread
from quorumcache.driver.values.arguments import Key
from quorumcache.errors import StoreFailed
from sim.machines.process import current
from sim.machines.stops import log_uniform
from sim.product.checkers.registers import Registers
from sim.product.plan import CLOCK_SKEW_US
from sim.product.world.cluster import Cluster
from sim.product.world.programs import Programs
from sim.product.world.stage import Stage

_KEYS: Final = [f"row{number}" for number in range(12)]
#: Time for the longest pause between two attempts to save, and for taking over the files of dead processes.
_DRAINING_S: Final = 12 + 2 * ADOPT_S
_TURNS_COUNT: Final = 80


class _Database(Store):
    """A table with a version column. A call may fail before or after it takes effect."""

    def __init__(self, stage: Stage) -> None:
        self.rows: dict[Key, Change] = {}
        self._stage = stage
        self._draw = stage.world.random("database")

    async def load(self, keys: Sequence[Key]) -> Mapping[Key, Any]:
        await self._travel()
        return {key: row.value for key in keys if (row := self.rows.get(key)) and not row.deleted}

    async def load_versions(self, keys: Sequence[Key]) -> Mapping[Key, int]:
        await self._travel()
        return {key: self.rows[key].version for key in keys if key in self.rows}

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


async def _disagreement(programs: Programs[WriteBehind], rows: Mapping[Key, Any]) -> str:
    shown = await programs.insist(lambda cache: cache.get_many(_KEYS))
    return "" if shown == rows else f"all is saved, but the cache shows {shown}, and the database has {rows}"


async def _take_turns(stage: Stage, programs: Programs[WriteBehind], database: _Database) -> str:
    """Make one call at a time, each in any process. Return the first difference from a dict, or an empty string."""
    draw = stage.world.random("turns")
    expected = dict(await database.load(_KEYS))
    for turn in range(_TURNS_COUNT):
        key = draw.choice(_KEYS[:2])
        (call,) = draw.choices(["get", "set", "delete"], [5, 3, 2])
        stage.report.event(f"turn {turn}: {call} {key}")
        if call == "get":
            shown = await programs.insist(partial(WriteBehind.get, key=key))
            if shown != expected.get(key):
                return f"turn {turn} reads {key} = {shown!r}, but the last write was {expected.get(key)!r}"
        elif call == "set":
            expected[key] = b"turn-%d" % turn
            await programs.insist(partial(WriteBehind.set, key=key, value=expected[key]))
        else:
            expected.pop(key, None)
            await programs.insist(partial(WriteBehind.delete, key=key))
        await asyncio.sleep(log_uniform(draw, 0.0001, 0.5))

    await asyncio.sleep(_DRAINING_S)
    rows = await database.load(_KEYS)
    if rows != expected:
        return f"after the turns, the database has {rows}, but the last writes were {expected}"
    return await _disagreement(programs, rows)


async def run(stage: Stage) -> None:
    """Check that the database ends with the last acknowledged write of each key, and that reads show it."""
    cluster = Cluster(stage)
    draw = stage.world.random("workload")
    numbers = count()
    database = _Database(stage)
    file = stage.directory() / "queue"
    # During faults, the clocks decide which write is later.
    registers = Registers(stage, "the database", margin_us=2 * CLOCK_SKEW_US)
    _simulate_files(stage)

    def setup(client: Client) -> WriteBehind:
        delay_s = draw.choice([0, 0.02, 0.5])
        return WriteBehind(client, database, queue=file, ttl=600, durability="process", batch_max=3, delay=delay_s)

    async def write(cache: WriteBehind) -> None:
        key = draw.choice(_KEYS)
        value = None if draw.random() < 0.2 else b"value-%d" % next(numbers)
        with registers.writing({key: value}, current().name):
            await (cache.delete(key) if value is None else cache.set(key, value))

    async def read(cache: WriteBehind) -> None:
        """A read may load an old row, which must not stay in the cache."""
        with suppress(StoreFailed):
            await cache.get(draw.choice(_KEYS))

    async def use() -> None:
        while stage.is_faulty:
            await programs.call(write)
            await programs.call(read)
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
    rows = await database.load(_KEYS)
    found = {str(key): value for key, value in rows.items()}
    registers.note_read(_KEYS, found, stage.world.now_us, "the checker")
    stage.report.verdict("write-behind", registers.problem())
    stage.report.verdict("cache-agrees", await _disagreement(programs, rows))
    programs.scale_up()
    stage.report.verdict("turns", await _take_turns(stage, programs, database))
