"""Three simulated workers in front of one table."""

import asyncio
import tempfile
from pathlib import Path

import pytest

import sim
from quorumcache import DataKeys, InvalidValue, Store, WriteBehind
from quorumcache.core.config import NamespaceInfo
from tests.support.flushing import drained

#: A timeline in which the first worker is far from all nodes.
FAR = "; ".join(f"at 0 s slow client 1 -> n{node} by 50 ms" for node in range(4)) + "; at 60 s heal"


class Table(Store):
    """One worker's connection to shared `rows`. Requests and replies each take `pause()` seconds."""

    def __init__(self, rows, has_versions=True, pause=lambda: 0.001):
        self.rows = rows
        self.has_versions = has_versions
        self.pause = pause
        self.on_save = lambda change: None

    async def ask(self, work):
        await asyncio.sleep(self.pause())
        result = work()
        await asyncio.sleep(self.pause())
        return result

    async def load(self, keys):
        return await self.ask(lambda: {key: self.rows[key].value for key in keys if key in self.rows})

    async def load_versions(self, keys):
        if self.has_versions:
            return await self.ask(lambda: {key: self.rows[key].version for key in keys if key in self.rows})
        return None

    async def save(self, changes):
        def work():
            for change in changes:
                self.on_save(change)
            last = {change.key: change for change in changes}
            late = [key for key, x in last.items() if self.has_versions and self.rows.get(key, x).version > x.version]
            self.rows.update({key: change for key, change in last.items() if key not in late})
            return late

        return await self.ask(work)


def with_workers(story, kind=WriteBehind, *, timeline=None, has_versions=True, namespaces=None, **options):
    """Run `story(rows, a, b, c)`. Write-behind saves only at `flush`. Each worker's `plain` is its client."""

    async def program(cluster):
        rows, workers = {}, []
        for _ in range(3):
            name = namespaces[0].name if namespaces else "default"
            keys = DataKeys([b"1" * 32]) if name == "secret" else None
            client = await cluster.client(serializer="json", namespace=name, data_keys=keys)
            queue = {"queue": Path(tempfile.mkdtemp(dir=folder)) / "queue", "delay": 600, "durability": "process"}
            workers.append(kind(client, Table(rows, has_versions), **options, **queue if kind is WriteBehind else {}))
            workers[-1].plain = client
        await asyncio.sleep(1)
        await story(rows, *workers)
        for worker in workers:
            await worker.close()

    with tempfile.TemporaryDirectory() as folder:
        faults = {"timeline": timeline} if timeline else {"faults": 0}
        sim.check(program, [0], round_trip_ms=1, namespaces=namespaces, **faults)


async def settle(*workers):
    for worker in workers:
        if isinstance(worker, WriteBehind):
            await drained(worker)
        await asyncio.sleep(10)


def refuse(value):
    def check(change):
        if change.value == value:
            raise InvalidValue("a constraint is violated")

    return check


NAMESPACES = [
    NamespaceInfo("plain"),
    NamespaceInfo("secret", encryption="client"),
    NamespaceInfo("counted", type="exact"),
    NamespaceInfo("fast", mode="primary"),
    NamespaceInfo("short", ttl_s_max=600),
]
each_namespace = pytest.mark.parametrize("namespace", NAMESPACES, ids=lambda each: each.name)
