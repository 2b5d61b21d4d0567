"""The nodes' room follows the live data, and not the number of calls. Add a row for each call that stores something.

Each row stores under fresh names, and then deletes its data or lets it expire. Most store more than a node holds.
"""

import asyncio
import inspect
import tempfile
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from typing import Any, NamedTuple

import aiohttp
import pytest

from quorumcache import ABSENT, Client, ReadThrough, WriteBehind, WriteThrough
from quorumcache.client.loaders import get_or_set, labels, tags
from quorumcache.gateway import receipt_bucket
from quorumcache.gateway.http import HttpGateway
from quorumcache.testing import LocalCluster
from tests.support.backups import redis_over
from tests.support.stores import FakeStore

NODE_BYTES = 1 << 20
CALLS_COUNT = 24
VALUE = b"v" * 50_000
LARGE = b"v" * ((1 << 20) + 1)
TTL_S = 1
#: Nodes keep the traces of a deleted key for some seconds.
FREED_S_MAX = 60
BUCKETS_COUNT = 4


class Program:
    """A program with one client, and the other interfaces that its rows ask for."""

    def __init__(self, cluster: LocalCluster, cache: Client, stack: AsyncExitStack) -> None:
        self.cache, self.exact = cache, cache.namespace("exact")
        self._cluster, self._stack = cluster, stack
        self._made: dict[str, Any] = {}

    async def redis(self) -> Any:
        if "redis" not in self._made:
            self._made["redis"] = await self._stack.enter_async_context(redis_over(await self._cluster.client()))
        return self._made["redis"]

    async def http(self, method: str, path: str, **options: Any) -> None:
        if "http" not in self._made:
            await (gateway := HttpGateway(await self._cluster.client(), host="127.0.0.1", port=0)).start()
            self._stack.push_async_callback(gateway.stop)
            session = aiohttp.ClientSession(f"http://127.0.0.1:{gateway.port}", raise_for_status=True)
            self._made["http"] = await self._stack.enter_async_context(session)
        (await self._made["http"].request(method, f"/v1/{path}", **options)).release()

    def directory(self) -> Path:
        if "directory" not in self._made:
            self._made["directory"] = Path(self._stack.enter_context(tempfile.TemporaryDirectory()))
        return self._made["directory"]


Step = Callable[[Program, str], Awaitable[object]]


class Row(NamedTuple):
    """`steps` run in order, for each name. `lasting_count` entries may stay, however many calls there were."""

    steps: tuple[Step, ...]
    calls_count: int = CALLS_COUNT
    node_bytes: int = NODE_BYTES
    lasting_count: int = 0


def row(*steps: Step, **bounds: int) -> Row:
    return Row(steps, **bounds)


def large_row(*steps: Step) -> Row:
    return Row(steps, calls_count=6, node_bytes=6 << 20)


async def _cached(program: Program, name: str, *, ends: str = "", **options: Any) -> None:
    async def compute(argument: object) -> bytes:
        return VALUE

    function = program.cache.cached(compute, **options)
    for argument in ([name], (name,), (name,)):  # The tuple's result is stored beside that of the list.
        await function(argument)
    if ends:
        await (function.clear() if ends == "clear" else function.invalidate([name]))


async def _lock(program: Program, name: str) -> None:
    async with program.exact.lock(name, ttl=30):
        await program.exact.exists(name)


async def _transaction(program: Program, name: str) -> None:
    async with program.exact.transaction() as transaction:
        transaction.set(f"{name}:a", VALUE, TTL_S)
        transaction.set(f"{name}:b", b"b", TTL_S)


async def _deferred(program: Program, name: str) -> None:
    async with program.cache.scope(defer_writes=True):
        await program.cache.set(name, VALUE, ttl=TTL_S)


async def _cancelled(program: Program, name: str) -> None:
    """Leave each kind of write after its first message. Whether it lands or not, nothing of it may stay."""
    cache, exact, counter = program.cache, program.exact, program.cache.counter(name, ttl=TTL_S)
    await counter.add(1)
    writes = (cache.set(name, VALUE, ttl=TTL_S), exact.set(name, VALUE, ttl=TTL_S), counter.expire(TTL_S))
    for write in (*writes, cache.delete(name), exact.delete(name), counter.delete()):
        task = asyncio.ensure_future(write)
        for _ in range(3):
            await asyncio.sleep(0)
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task


async def _read_through(program: Program, name: str) -> None:
    store = FakeStore()
    store.rows[name.encode()] = 1, VALUE
    async with ReadThrough(program.cache, store, ttl=TTL_S) as rows:
        await rows.get(name)


async def _write_through(program: Program, name: str) -> None:
    async with WriteThrough(program.cache, FakeStore()) as rows:
        await rows.set(name, VALUE)
        await rows.delete(name)


async def _write_behind(program: Program, name: str) -> None:
    async with WriteBehind(program.cache, FakeStore(), queue=program.directory() / "queue") as rows:
        await rows.set(name, VALUE)
        await rows.delete(name)


async def _outbox(program: Program, name: str) -> None:
    site = program.cache.outbox(program.directory())
    await site.counter(name, ttl=TTL_S).add(1)
    await site.map_(name, ttl=TTL_S).set("a", VALUE)
    await site.flush(timeout=60)


async def _additions(program: Program, name: str) -> None:
    for number in range(10):
        await program.http("PATCH", f"counters/{name}?ttl=1", data="1", headers={"Idempotency-Key": f"{name} {number}"})


def redis(*commands: str) -> Step:
    """Return a step that sends `commands`. In them, KEY and VALUE stand for the name and the value."""

    async def send(program: Program, name: str) -> None:
        words = {"KEY": name, "OTHER": f"{name}:other", "VALUE": VALUE, "LARGE": LARGE}
        for command in commands:
            await (await program.redis()).execute_command(*(words.get(word, word) for word in command.split()))

    return send


ROWS = {
    "set, delete": row(lambda p, k: p.cache.set(k, VALUE), lambda p, k: p.cache.delete(k)),
    "set with a ttl": row(lambda p, k: p.cache.set(k, VALUE, ttl=TTL_S)),
    "set_many, delete_many": row(lambda p, k: p.cache.set_many({k: VALUE}), lambda p, k: p.cache.delete_many([k])),
    "write, touch": row(lambda p, k: p.cache.write(k, VALUE), lambda p, k: p.cache.touch(k, TTL_S)),
    "delete of a missing key": row(lambda p, k: p.cache.delete(k), lambda p, k: p.exact.delete(k)),
    "delete_prefix": row(lambda p, k: p.exact.set(k, VALUE), lambda p, k: p.exact.delete_prefix(k)),
    "delete_pattern": row(lambda p, k: p.cache.set(k, VALUE), lambda p, k: p.cache.delete_pattern(f"{k}*")),
    "clear": row(lambda p, k: p.cache.set_(k).add("a"), lambda p, k: p.cache.namespace("sets").clear()),
    "large set, delete": large_row(lambda p, k: p.cache.set(k, LARGE), lambda p, k: p.cache.delete(k)),
    "large set with a ttl": large_row(lambda p, k: p.cache.set(k, LARGE, ttl=TTL_S)),
    "large exact set, delete": large_row(lambda p, k: p.exact.set(k, LARGE), lambda p, k: p.exact.delete(k)),
    "near": row(lambda p, k: p.cache.near().set(k, VALUE, ttl=TTL_S)),
    "scope": row(_deferred),
    "cancelled writes": row(_cancelled),
    "get_or_set": row(lambda p, k: p.cache.get_or_set(k, lambda: VALUE, TTL_S, stale=TTL_S)),
    "get_or_set with a lock": row(lambda p, k: p.exact.get_or_set(k, lambda: VALUE, TTL_S, lock="exact")),
    "get_or_set with trust": row(lambda p, k: p.cache.get_or_set(k, lambda: VALUE, TTL_S, trust=["default"])),
    "get_or_set with a tag that expires": row(lambda p, k: p.cache.get_or_set(k, lambda: VALUE, TTL_S, tags=[k])),
    "invalidate_tags": row(
        lambda p, k: p.cache.get_or_set(k, lambda: VALUE, TTL_S, tags=[k]), lambda p, k: p.cache.invalidate_tags(k)
    ),
    "cached with a ttl": row(lambda p, k: _cached(p, k, ttl=TTL_S)),
    "cached, invalidate": row(lambda p, k: _cached(p, k, ends="invalidate")),
    "cached, clear": row(lambda p, k: _cached(p, k, ends="clear")),
    "add, cas": row(lambda p, k: p.exact.add(k, VALUE), lambda p, k: p.exact.cas(k, VALUE, ABSENT)),
    "incr": row(lambda p, k: p.exact.incr(k, ttl=TTL_S)),
    "append": row(lambda p, k: p.exact.append(k, VALUE), lambda p, k: p.exact.delete(k)),
    "update": row(lambda p, k: p.exact.update(k, lambda _: VALUE, ttl=TTL_S)),
    "transaction": row(_transaction),
    "transact": row(lambda p, k: p.exact.transact(lambda t: t.incr(k, ttl=TTL_S))),
    "lock": row(_lock),
    "counter": row(lambda p, k: p.cache.counter(k).add(1), lambda p, k: p.cache.counter(k).delete()),
    "set_": row(lambda p, k: p.cache.set_(k, ttl=TTL_S).add("a", "b")),
    "map_": row(lambda p, k: p.cache.map_(k).set("a", VALUE), lambda p, k: p.cache.map_(k).delete()),
    "map_ whose names expire": row(lambda p, k: p.cache.map_("one").set(k, VALUE, ttl=TTL_S), lasting_count=2),
    "set_ that is emptied, and deleted": row(
        lambda p, k: p.cache.set_(k).add("a"),
        lambda p, k: p.cache.set_(k).remove("a"),
        lambda p, k: p.cache.set_(k).delete(),
    ),
    "deletion of a missing map": row(lambda p, k: p.cache.map_(k).delete()),
    "siblings": row(lambda p, k: p.cache.siblings(k).write(VALUE), lambda p, k: p.cache.siblings(k).expire(TTL_S)),
    "outbox": row(_outbox),
    "ReadThrough": row(_read_through),
    "WriteThrough": row(_write_through),
    "WriteBehind": row(_write_behind),
    "Redis's SET": row(redis("SET KEY VALUE EX 1")),
    "Redis's long string": large_row(redis("SET KEY LARGE", "APPEND KEY more", "DEL KEY")),
    "Redis's list": row(redis("RPUSH KEY VALUE a", "LPOP KEY 2")),
    "Redis's hash": row(redis("HSET KEY a VALUE", "RENAME KEY OTHER", "DEL OTHER")),
    "Redis's stream": row(redis("XADD KEY * a VALUE", "DEL KEY")),
    "HTTP's PUT": row(lambda p, k: p.http("PUT", f"default/{k}?ttl=1", data=VALUE, headers={"Idempotency-Key": k})),
    "HTTP's additions with an Idempotency-Key": row(_additions, calls_count=12, lasting_count=BUCKETS_COUNT),
}
#: The methods of `Client` that store nothing.
READS = """barrier check check_key check_ttl close connect counter_values data_of exists explain get get_many keys
mirror namespace read scan sweep ttl watch within"""


def test_each_call_that_stores_has_a_row() -> None:
    methods = {name for name, _ in inspect.getmembers(Client, inspect.isroutine) if not name.startswith("_")}
    assert methods - set(READS.split()) - set(" ".join(ROWS).replace(",", "").split()) == set()


class Neighbour:
    """Another program. Its lock, counter and hot key have to go on working."""

    def __init__(self, cache: Client) -> None:
        self._cache = cache
        self._count = 0

    async def work(self) -> None:
        cache = self._cache
        if not self._count:
            await cache.set("hot", b"tea")
        async with cache.lock("neighbour", ttl=30, wait=5):
            await cache.counter("visits").add(1)
        self._count += 1
        assert (await cache.get("hot"), await cache.counter("visits").value()) == (b"tea", self._count)

    async def leave(self) -> None:
        await self._cache.delete("hot")
        await self._cache.counter("visits").delete()


def room_of(cluster: LocalCluster) -> tuple[int, int]:
    """Return the entries and the bytes of the fullest node."""
    statuses: list[Any] = [cluster.node(node).status() for node in range(4)]
    return max(status["entries"] for status in statuses), max(status["bytes_used"] for status in statuses)


async def leak_of(row: Row) -> str:
    """Run a row beside a neighbour. Return what the nodes keep beyond its bound, or no text."""
    steps, calls_count, node_bytes, lasting_count = row
    async with LocalCluster(tls=False, op_time=1, shards=2, bytes_max=node_bytes) as cluster, AsyncExitStack() as stack:
        _, empty_bytes = room_of(cluster)
        program, neighbour = Program(cluster, await cluster.client(), stack), Neighbour(await cluster.client())
        for number in range(calls_count):
            for step in steps:
                await step(program, f"key{number:03}")
            if number % 4 == 0:
                await neighbour.work()
            await asyncio.sleep(TTL_S * 6 / calls_count)  # Only a few values are alive at a time.
        await neighbour.leave()
        for _ in range(FREED_S_MAX):
            entries_count, used_bytes = room_of(cluster)
            if entries_count <= lasting_count and used_bytes <= empty_bytes + lasting_count * 4096:
                return ""
            await asyncio.sleep(1)
        return f"{entries_count} entries, with {used_bytes - empty_bytes} bytes"


@pytest.mark.parametrize("name", ROWS)
async def test_the_room_comes_back(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tags, "TOKEN_S_MIN", TTL_S)
    monkeypatch.setattr(receipt_bucket, "BUCKETS_COUNT", BUCKETS_COUNT)
    for module in (labels, get_or_set):
        monkeypatch.setattr(module, "RIVAL_S", TTL_S)
    assert await leak_of(ROWS[name]) == ""


async def test_the_table_notices_a_key_that_stays() -> None:
    assert (await leak_of(row(lambda p, k: p.exact.set(k, b"v"), calls_count=3))).startswith("3 entries")
