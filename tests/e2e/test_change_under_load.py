"""Nodes are added, removed and replaced under load, with the default times. `-s` prints the longest calls."""

import asyncio
import random
import time
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from quorumcache.client import Client
from quorumcache.core.config import NamespaceInfo
from tests.e2e.node_processes import Processes

STORED = {f"stored {i}": b"%0100d" % i for i in range(20_000)}
SPACES = [NamespaceInfo("default"), NamespaceInfo("maps", "map"), NamespaceInfo("exact", "exact")]


class _Load:
    """Calls of each kind. Each one fails if it misses a stored value."""

    def __init__(self, client: Client) -> None:
        self.longest_s: dict[str, float] = {}
        self.is_over = False
        self._client = client
        self._draw = random.Random(1)
        self._keys = list(STORED)

    async def repeat(self, call: Callable[[int], Awaitable[None]]) -> None:
        number = 0
        while not self.is_over:
            number += 1
            began_s = time.monotonic()
            await call(number)
            self.longest_s[call.__name__] = max(self.longest_s.get(call.__name__, 0), time.monotonic() - began_s)
            await asyncio.sleep(0.02)

    async def get_many(self, _number: int) -> None:
        keys = self._draw.sample(self._keys, 100)
        assert await self._client.get_many(keys) == {key: STORED[key] for key in keys}

    async def set_many(self, _number: int) -> None:
        await self._client.set_many({key: STORED[key] for key in self._draw.sample(self._keys, 10)})

    async def map_field(self, number: int) -> None:
        fields = self._client.map_(f"map {number % 20}")
        await fields.set("field", b"%d" % number)
        assert await fields.get("field") == b"%d" % number

    async def incr(self, number: int) -> None:
        assert await self._client.namespace("exact").incr(f"count {number % 20}") > 1000


@pytest.mark.slow
@pytest.mark.timeout(600)
async def test_no_stored_key_is_missed_while_nodes_change(tmp_path: Path) -> None:
    cluster = Processes(tmp_path / "c", namespaces=SPACES, max_skew_us=1_000_000)

    def change(*draft: str) -> None:
        cluster.change(*draft)
        longest_s, load.longest_s = load.longest_s, {}
        print(*draft[:2], "longest calls:", *(f"{name} {s:.2f} s" for name, s in sorted(longest_s.items())))

    def change_nodes() -> None:
        keys = {name: cluster.key(name) for name in ("n4", "n5")}
        for name in keys:
            cluster.start(name)
        change("add-node", "n4", keys["n4"], "--address", f"127.0.0.1:{cluster.ports[4]}")
        change("remove-node", "n1")
        cluster.kill("n1")
        cluster.kill("n2")
        change("replace-node", "n2", keys["n5"], "--name", "n5", "--address", f"127.0.0.1:{cluster.ports[5]}")

    try:
        for name in ("n0", "n1", "n2", "n3"):
            cluster.start(name)
        cluster.command("admin", "wait", "--cluster", str(cluster.file))
        async with Client(cluster.file, key=cluster.directory / "keys/writer-alice.key") as client:
            await client.set_many(STORED)
            await client.namespace("exact").set_many({f"count {i}": b"1000" for i in range(20)})
            load = _Load(client)
            calls = asyncio.gather(*map(load.repeat, (load.get_many, load.set_many, load.map_field, load.incr)))
            await asyncio.to_thread(change_nodes)
            load.is_over = True
            await calls
            assert client.configuration.epoch == 4
            assert await client.get_many(STORED) == STORED
    finally:
        cluster.stop()
