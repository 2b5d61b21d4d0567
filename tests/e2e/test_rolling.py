"""§7 and §8: all nodes restart one after another. No read is stale, and no acknowledged write is lost.

The nodes keep their data in memory, or in SQLite and are killed at random moments.
"""

import asyncio
import random

import pytest

from quorumcache.client import Client
from quorumcache.core.config import NamespaceInfo
from quorumcache.errors import OutcomeUnknown, Unavailable
from quorumcache.ops.readiness import wait_until_ready
from quorumcache.testing import LocalCluster
from quorumcache.testing.history import History
from tests.e2e.settled import all_agree, recovered

KEYS = [f"busy {i}" for i in range(20)]
QUIET = {f"quiet {i}": b"%d" % i for i in range(300)}
SPACES = [NamespaceInfo("counters", "counter"), NamespaceInfo("sets", "set")]


class _Load:
    """A writer and a reader of the same keys. Their operations are recorded. The writer also adds members to a set."""

    def __init__(self, client: Client, reader: Client) -> None:
        self.history = History()
        self.added: set[str] = set()
        self.stopping = False
        self._tasks = [asyncio.ensure_future(work) for work in (self._write(client), self._read(reader))]

    async def _write(self, client: Client) -> None:
        writer = client.writer
        assert writer is not None
        number = 0
        while not self.stopping:
            number += 1
            key, value = KEYS[number % len(KEYS)], b"%d" % number
            began = self.history.announce(key, value, writer)
            self.history.end(key, began, await client.write(key, value))
            if number % 10 == 0:
                try:
                    await client.set_("grows").add(str(number))
                except Unavailable, OutcomeUnknown:
                    continue
                self.added.add(str(number))
            await asyncio.sleep(0.002)

    async def _read(self, client: Client) -> None:
        number = 0
        while not self.stopping:
            number += 1
            key = KEYS[number % len(KEYS)]
            began = self.history.begin()
            self.history.end(key, began, await client.read(key))
            await asyncio.sleep(0.002)

    async def more(self, count: int) -> None:
        """Wait until the writer has added `count` more members, which takes ten writes each."""
        goal = len(self.added) + count
        async with asyncio.timeout(120):
            while len(self.added) < goal:  # noqa: ASYNC110 - the writer has no event
                await asyncio.sleep(0.02)

    async def end(self) -> None:
        self.stopping = True
        await asyncio.gather(*self._tasks)


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("storage", ["memory", "sqlite"])
async def test_a_rolling_restart_loses_nothing(storage: str) -> None:
    draw = random.Random(5)
    async with LocalCluster(processes=True, storage=storage, namespaces=SPACES, op_time=2.0, shards=16) as cluster:
        async with await cluster.client() as client, await cluster.client(None) as reader:
            await client.set_many(QUIET)
            await client.set_("grows").add("first")
            load = _Load(client, reader)
            for node in range(4):
                await load.more(draw.randint(3, 6))
                await cluster.kill(node)
                await load.more(draw.randint(3, 6))
                await cluster.restart(node)
                await recovered(cluster, node)
            await load.end()
            verdict = load.history.check()
            assert verdict.is_clean, verdict.examples
            assert verdict.reads_found > 200
            assert await client.get_many(list(QUIET), strict=True) == QUIET
            assert load.added <= await client.set_("grows").members()
            assert len(load.added) > 20
        await all_agree(cluster)


@pytest.mark.parametrize(
    ("processes", "storage"),
    [
        (False, "sqlite"),
        pytest.param(True, "sqlite", marks=[pytest.mark.slow, pytest.mark.timeout(300)]),
        pytest.param(True, "memory", marks=[pytest.mark.slow, pytest.mark.timeout(300)]),
    ],
)
async def test_calls_neither_fail_nor_miss_while_nodes_restart_one_by_one(processes: bool, storage: str) -> None:
    """No call fails or misses while nodes restart, if `quorumcache admin wait --ready` runs between two restarts."""
    values = {f"key {i}": b"%d" % i for i in range(100)}
    is_over = False

    async def use(client: Client) -> int:
        """Read and write until the restarts are over, and return the number of rounds.

        Any error or miss ends the test.
        """
        rounds = 0
        while not is_over:
            assert await client.get_many(list(values)) == values
            await client.set_many(values)
            rounds += 1
            await asyncio.sleep(0.01 if processes else 0.2)  # Each round costs CPU time, however fast the clock runs.
        return rounds

    op_time = 2.0 if storage == "memory" else 10.0
    async with LocalCluster(processes=processes, storage=storage, op_time=op_time, shards=16, namespaces=()) as cluster:
        clients = [await cluster.client() for _ in range(2)]
        await clients[0].set_many(values)
        using = [asyncio.create_task(use(client)) for client in clients]
        for node in range(4):
            await (cluster.kill(node) if processes else asyncio.sleep(0))
            await cluster.restart(node)
            assert await wait_until_ready(cluster.configuration, timeout_s=60) == {}
        is_over = True
        assert min(await asyncio.gather(*using)) > 0
