"""A restore is killed again and again, and repeated with either of two keys, while a program changes what has arrived.

In the end, each key must have the backup's content once, and all changes of the program.
"""

import asyncio
from contextlib import suppress
from functools import partial
from typing import Final

from quorumcache.client import Client
from sim.machines.process import AWAIT
from sim.product.whole.records import MORE_SPACES, Records
from sim.product.world.backups import BackupFile
from sim.product.world.cluster import Cluster
from sim.product.world.programs import until_done
from sim.product.world.stage import Died

_WRITERS: Final = ("app", "leaked")
_KEYS: Final = ("a", "b", "c")
_COUNT: Final = 100
_SIBLINGS: Final = (b"1", b"2", b"3")
_ITEMS: Final[dict[str | bytes, bytes]] = {"kept": b"old", "changed": b"old", "removed": b"old"}
_KILLS: Final = 8
_AWAITS_MAX: Final = 60
_RACES: Final = 3
#: A program that races with a restore begins within so many latencies.
_LATENCIES_MAX: Final = 16


class Restores:
    """Uses a cluster of its own, because the users' model knows no keys that come back."""

    def __init__(self, records: Records) -> None:
        self._expect = records.expect
        self._stage = records.stage
        self._draw = self._stage.world.random("restores")
        self._cluster = Cluster(self._stage, "restores", more=MORE_SPACES)
        self._counts = dict.fromkeys(_KEYS, _COUNT)
        self._items = {key: dict(_ITEMS) for key in _KEYS}
        #: For each key: the siblings that the program has replaced.
        self._replaced: dict[str, set[bytes]] = {key: set() for key in _KEYS}

    async def play(self) -> None:
        """Check the promise on a healed stage, and end the cluster."""
        stage = self._stage
        cluster = self._cluster
        process = stage.process("program")
        client = await stage.run_in(process, self._fill)
        file = BackupFile(cluster, ["counters", "maps", "siblings"])
        await until_done(stage, "backup", file.save)
        await stage.run_in(process, partial(self._delete, client))
        for _ in range(_KILLS):
            restorer = stage.process("restore")
            restorer.after(self._draw.randint(1, _AWAITS_MAX), AWAIT, partial(stage.kill, restorer))
            changing = stage.spawn(stage.run_in(process, partial(self._change, client)))
            with suppress(Died):
                await stage.run_in(restorer, partial(file.restore, cluster, self._draw.choice(_WRITERS)))
            await changing
            await asyncio.sleep(self._draw.choice((0, 0.01, 1)))
        for writer in _WRITERS:
            await until_done(stage, "restore", partial(file.restore, cluster, writer))
        await stage.run_in(process, partial(self._check, client))
        for _ in range(_RACES):
            await stage.run_in(process, partial(self._delete, client))
            races = [stage.spawn(stage.run_in(process, partial(self._race, client, key))) for key in _KEYS]
            await until_done(stage, "restore", partial(file.restore, cluster, self._draw.choice(_WRITERS)))
            await asyncio.gather(*races)
            await stage.run_in(process, partial(self._check_races, client))
        stage.clusters.remove(cluster)
        for each in (process, *(node.process for node in cluster.nodes)):
            each.kill()

    async def _fill(self) -> Client:
        client = self._cluster.client()
        for key in _KEYS:
            await client.counter(key).add(_COUNT)
            await client.map_(key).set_many(_ITEMS)
            for value in _SIBLINGS:
                await client.siblings(key).write(value)
        return client

    async def _delete(self, client: Client) -> None:
        for key in _KEYS:
            for handle in (client.counter(key), client.map_(key), client.siblings(key)):
                await handle.delete()

    async def _change(self, client: Client) -> None:
        """Change the keys that have begun to arrive. A key that the program created would not be restored."""
        for key in _KEYS:
            if await client.counter(key).exists():
                await client.counter(key).add(1)
                self._counts[key] += 1
            if await client.map_(key).exists():
                await self._change_map(client, key)
            if (seen := await client.siblings(key).read()).values:
                await client.siblings(key).write(b"merged", seen.context)
                self._replaced[key].update(seen.values)

    async def _change_map(self, client: Client, key: str) -> None:
        await client.map_(key).set("changed", b"new")
        await client.map_(key).remove("removed")
        self._items[key] = {"kept": b"old", "changed": b"new"}

    async def _race(self, client: Client, key: str) -> None:
        """Change a map before, while or after a restore creates it."""
        await asyncio.sleep(self._draw.uniform(0, _LATENCIES_MAX * self._stage.plan.latency_us / 1e6))
        await self._change_map(client, key)

    async def _check_races(self, client: Client) -> None:
        for key in _KEYS:
            items = await client.map_(key).items()
            # A restore leaves a map alone if it finds the program's.
            is_right = items in (self._items[key], {"changed": b"new"})
            self._expect(is_right, f"a restore beside a program has left the map {items}")

    async def _check(self, client: Client) -> None:
        counts = await client.counter_values(_KEYS)
        self._expect(counts == self._counts, f"repeated restores have left {counts} in place of {self._counts}")
        for key in _KEYS:
            items = await client.map_(key).items()
            self._expect(items == self._items[key], f"repeated restores have left the map {items}")
            values = set(await client.siblings(key).values()) - {b"merged"}
            right = set(_SIBLINGS) - self._replaced[key]
            self._expect(values == right, f"repeated restores have left the siblings {values} in place of {right}")
