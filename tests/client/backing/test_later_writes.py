"""Neither a slow answer of the database nor a fast clock lets a write win over a later one."""

import asyncio
import time
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any

import pytest

import sim
from quorumcache import Client, WriteBehind, WriteThrough
from quorumcache.client.backing import Change, Store
from quorumcache.driver.values.arguments import Key
from quorumcache.testing import LocalCluster
from tests.support.stores import FakeStore


class Rows(Store):
    """Keeps no versions, and sorts the keys of a dict as PostgreSQL's jsonb does. It can delay the next answer."""

    def __init__(self) -> None:
        self.rows: dict[Key, Change] = {}
        self.delay_s = 0.0

    async def load(self, keys: Sequence[Key]) -> Mapping[Key, Any]:
        return {key: dict(sorted(self.rows[key].value.items())) for key in keys if key in self.rows}

    async def save(self, changes: Sequence[Change]) -> Collection[Key]:
        for change in changes:
            self.rows[change.key] = change
            if change.deleted:
                del self.rows[change.key]
        delay_s, self.delay_s = self.delay_s, 0.0
        await asyncio.sleep(delay_s)
        return ()


class WithVersions(Rows):
    def __init__(self) -> None:
        super().__init__()
        self.versions: dict[Key, int] = {}

    async def load_versions(self, keys: Sequence[Key]) -> Mapping[Key, int]:
        return self.versions

    async def save(self, changes: Sequence[Change]) -> Collection[Key]:
        self.versions |= {change.key: change.version for change in changes}
        return await super().save(changes)


class Lagging(Rows):
    async def load_versions(self, keys: Sequence[Key]) -> Mapping[Key, int]:
        return dict.fromkeys(keys, 1)


@pytest.mark.parametrize("kind", [Rows, WithVersions])
@pytest.mark.parametrize("later", [{"name": "Bob"}, None])
def test_write_through_shows_the_later_of_two_writes(kind: type[Rows], later: Any) -> None:
    async def program(cluster: Any) -> Any:
        store = kind()
        first, second = [WriteThrough(await cluster.client(serializer="json"), store) for _ in range(2)]
        async with first, second:
            store.delay_s = 1
            writing = asyncio.create_task(first.set("user", {"name": "Ada"}))
            await asyncio.sleep(0.5)
            await (second.set("user", later) if later else second.delete("user"))
            await writing
            await asyncio.sleep(1)
            return await second.get("user")

    assert sim.check(program, [0], faults=0) == [later]


@pytest.mark.parametrize("kind", [Rows, WithVersions, Lagging])
def test_a_lone_write_through_leaves_its_value_in_the_cache(kind: type[Rows]) -> None:
    async def program(cluster: Any) -> Any:
        client = await cluster.client(serializer="json")
        async with WriteThrough(client, kind()) as users:
            await users.set("user", {"name": "Ada", "age": 36})
        return await client.get("user")

    assert sim.check(program, [0], faults=0) == [{"name": "Ada", "age": 36}]


@pytest.mark.parametrize("kind", [WriteThrough, WriteBehind])
async def test_the_first_write_of_a_fast_clock_does_not_outrank_a_later_one(kind: Any, tmp_path: Path) -> None:
    store, time_ns = FakeStore(), time.time_ns
    async with LocalCluster(tls=False) as cluster:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(time, "time_ns", lambda: time_ns() + 600 * 10**9)
            fast = Client(cluster.signed, key=cluster.writers["default"])
        async with kind(fast, store, **({"queue": tmp_path / "first.db"} if kind is WriteBehind else {})) as users:
            await users.set("user", b"Ada")
        await fast.close()
        assert store.value("user") == b"Ada"
        async with WriteBehind(await cluster.client(), store, queue=tmp_path / "second.db") as users:
            await users.set("user", b"Bob")
    assert store.value("user") == b"Bob"
