"""Mixed databases keep strings with compare-and-set, and hashes and sets by fields.

See docs/reference/redis-gateway.md.
"""

import asyncio
import contextlib
import threading
from collections.abc import AsyncIterator
from typing import Any

import pytest
import pytest_asyncio
import redis
from redis.asyncio import Redis
from redis.exceptions import ResponseError, WatchError

from quorumcache.client import Client
from quorumcache.errors import Misuse
from quorumcache.gateway.redis import RedisGateway
from quorumcache.redis_store.database import DatabaseNames
from quorumcache.redis_store.executor import batch
from tests.support.redis_gateway import WITH_EXACT, refused, serving

pytestmark = pytest.mark.asyncio(loop_scope="module")
SPACES = WITH_EXACT


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def gateway(client: Client) -> AsyncIterator[RedisGateway]:
    async with serving(client, databases=dict.fromkeys((0, 3), DatabaseNames("exact", "maps", "sets"))) as gateway:
        yield gateway


@pytest_asyncio.fixture(loop_scope="module", params=[2, 3], ids=["RESP2", "RESP3"])
async def r(gateway: RedisGateway, request: pytest.FixtureRequest) -> AsyncIterator[Any]:
    async with Redis(port=gateway.port, protocol=request.param) as connected:
        await connected.flushdb()
        yield connected


async def test_strings_hashes_and_sets_are_stored_in_their_own_namespaces(client: Client, r: Any) -> None:
    """The client library finds each value in the namespace that `quorumcache up` makes for it."""
    assert [await r.incr("n"), await r.incr("n", 41)] == [1, 42]
    assert (await r.set("lock", "1", nx=True, ex=100), await r.set("lock", "2", nx=True)) == (True, None)
    assert (await r.expire("n", 100), await r.persist("n"), await r.ttl("n")) == (True, True, -1)
    assert (await r.getset("n", "7"), await r.append("n", "0"), await r.getdel("n")) == (b"42", 2, b"70")
    await r.hset("h", mapping={"f": "v", "g": "w"})
    await r.sadd("s", "m")
    assert await client.namespace("exact").get("lock") == b"1"
    assert await client.map_("h").get("f") == b"v"
    assert await client.set_("s").members() == {"m"}


async def test_a_new_key_takes_one_compare_and_set_if_its_probes_end_first(
    client: Client, r: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Under load, a compare-and-set waits for earlier ones. Here it waits until no read is in flight."""
    await client.map_("from python").set("f", b"v")
    engine, commits, commit_view = client._engine, [], batch.commit_view

    async def counted(*arguments: Any, **options: Any) -> Any:
        commits.append(arguments)
        return await commit_view(*arguments, **options)

    monkeypatch.setattr(batch, "commit_view", counted)
    monkeypatch.setattr(engine._exact, "holds", lambda count: engine.window.count > count)
    assert (await r.incr("counter"), await r.set("lock", "1", nx=True)) == (1, True)
    assert not commits
    with refused("WRONGTYPE|wrong kind of value"):
        await r.incr("from python")
    assert await r.set("from python", "1", nx=True) is None
    assert await client.namespace("exact").get("from python") is None


async def test_a_key_has_one_type(r: Any) -> None:
    await r.hset("h", "f", "v")
    await r.sadd("s", "m")
    await r.set("t", "text")
    wrong = (["INCR", "h"], ["APPEND", "s", "x"], ["GETSET", "h", "x"], ["GETDEL", "s"], ["SET", "h", "x", "GET"])
    for words in (*wrong, ["GETEX", "h", "EX", "9"], ["HSET", "t", "f", "v"], ["SADD", "t", "m"], ["GET", "h"]):
        with refused("WRONGTYPE|wrong kind of value"):
            await r.execute_command(*words)
    assert (await r.setnx("h", "x"), await r.set("s", "x", nx=True), await r.renamenx("t", "h")) == (False, None, False)
    assert [await r.type(key) for key in ("h", "s", "t", "none")] == [b"hash", b"set", b"string", b"none"]
    assert (await r.exists("h", "s", "t", "none"), await r.keys("*"), await r.dbsize()) == (3, [b"h", b"s", b"t"], 3)
    for kind, key in (("hash", b"h"), ("set", b"s"), ("string", b"t")):
        assert [each async for each in r.scan_iter(_type=kind)] == [key]
    # If a string replaces a hash or set, nothing of the old value comes back.
    assert await r.set("h", "x", xx=True) is True
    assert await r.rename("t", "s") is True
    assert (await r.get("h"), await r.get("s"), await r.delete("h", "s")) == (b"x", b"text", 2)
    assert (await r.hgetall("h"), await r.smembers("s"), await r.dbsize()) == ({}, set(), 0)
    await r.hset("h", "f", "v")
    assert await r.set("h", "x", xx=True, pxat=1) is True
    assert await r.exists("h") == 0
    # A hash without fields does not exist.
    await r.hset("h", "f", "v")
    await r.hdel("h", "f")
    assert (await r.setnx("h", "x"), await r.get("h")) == (True, b"x")


async def test_times_to_live_of_hashes_and_sets(r: Any) -> None:
    await r.hset("h", "f", "v")
    assert (await r.persist("h"), await r.expire("h", 1000), await r.ttl("h") > 900) == (False, True, True)
    assert (await r.persist("h"), await r.ttl("h"), await r.persist("none")) == (True, -1, False)
    await r.expire("h", 1000)
    assert await r.set("h", "x", xx=True, keepttl=True) is True
    assert await r.ttl("h") > 900
    await r.sadd("s", "m")
    assert (await r.expire("s", -1), await r.exists("s"), await r.expire("s", 10)) == (True, 0, False)


async def test_commands_that_need_a_whole_hash_are_refused_with_the_remedy(r: Any) -> None:
    await r.hset("h", "f", "1")
    await r.sadd("s", "m")
    for words in (
        ["HSETNX", "h", "g", "v"],
        ["HINCRBY", "h", "f", "1"],
        ["HINCRBYFLOAT", "h", "f", "1"],
        ["SPOP", "s"],
        ["RENAME", "h", "i"],
        ["WATCH", "s"],
        ["EXPIRE", "h", "10", "NX"],
        ["EVAL", "return redis.call('hset', KEYS[1], 'f', 'v')", "1", "new"],
    ):
        with refused("needs compare-and-set: SELECT a database that has only .* exact. .* --database N=NAMESPACE"):
            await r.execute_command(*words)
    assert (await r.hgetall("h"), await r.smembers("s"), await r.dbsize()) == ({b"f": b"1"}, {b"m"}, 2)


async def test_watch_and_scripts_work_on_strings(gateway: RedisGateway, r: Any) -> None:
    await r.set("k", "1")
    async with r.pipeline() as pipe, Redis(port=gateway.port) as other:
        await pipe.watch("k")
        pipe.multi()
        pipe.incr("k").set("k", "5", nx=True).expire("k", 500).delete("k").exists("k").incr("k")
        assert await pipe.execute() == [2, None, True, 1, 0, 1]
        # WATCH notices that another client has made the key a hash.
        await pipe.watch("new")
        await other.hset("new", "f", "v")
        pipe.multi()
        pipe.set("new", "mine")
        with pytest.raises(WatchError):
            await pipe.execute()
    assert await r.type("new") == b"hash"
    assert await r.eval("return redis.call('incrby', KEYS[1], ARGV[1])", 1, "k", 4) == 5


async def test_concurrent_setnx_and_incr_are_atomic(gateway: RedisGateway, r: Any) -> None:
    """If several clients try at once, only one SETNX succeeds, and each INCR returns another number."""
    won: list[int] = []
    totals: list[int] = []

    async def race(name: int) -> None:
        async with Redis(port=gateway.port) as one:
            for i in range(4):
                with contextlib.suppress(ResponseError):  # On a slow machine a command may run out of time.
                    won.extend([i] * await one.setnx(f"race {i}", name))
                    totals.append(await one.incr("fresh"))

    await asyncio.gather(*(race(name) for name in range(6)))
    assert len(set(won)) == len(won) > 0
    assert await r.exists(*(f"race {i}" for i in won)) == len(won)
    assert len(set(totals)) == len(totals) > 0


async def test_locks_of_redis_py(gateway: RedisGateway) -> None:
    """redis-py's `Lock` has one holder at a time, who can extend and release it."""
    await asyncio.to_thread(_locks, gateway.port)


def _locks(port: int) -> None:
    inside: list[int] = []
    most: list[int] = []

    def work(name: int) -> None:
        with redis.Redis(port=port) as one:
            for _ in range(2):
                with one.lock("job", timeout=30, sleep=0.01):
                    inside.append(name)
                    most.append(len(inside))
                    one.get("job")
                    inside.remove(name)

    threads = [threading.Thread(target=work, args=(name,)) for name in range(3)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert most == [1] * 6
    with redis.Redis(port=port) as one:
        lock = one.lock("job", timeout=30)
        assert lock.acquire(blocking=False)
        assert not one.lock("job", timeout=30).acquire(blocking=False)
        assert (lock.extend(60), lock.reacquire(), lock.owned()) == (True, True, True)
        lock.release()
        with pytest.raises(redis.exceptions.LockError):
            lock.release()
        assert one.exists("job") == 0


async def test_databases_in_the_same_namespaces_keep_their_keys_apart(gateway: RedisGateway, r: Any) -> None:
    async with Redis(port=gateway.port, db=3) as other:
        await other.flushdb()
        assert [await r.incr("n"), await other.incr("n"), await other.incr("n")] == [1, 1, 2]
        await other.hset("h", "f", "v")
        assert (await r.keys("*"), await other.keys("*")) == ([b"n"], [b"h", b"n"])
        await r.flushdb()
        assert await other.dbsize() == 2


async def test_a_copy_in_an_exact_database_keeps_the_expiry_times_of_members(client: Client) -> None:
    databases = {0: DatabaseNames("exact", "maps", "sets"), 1: DatabaseNames("exact")}
    async with (
        serving(client, databases=databases) as gateway,
        Redis(port=gateway.port) as mixed,
        Redis(port=gateway.port, db=1) as exact,
        asyncio.timeout(30),
    ):
        await client.set_("guests").add("stays")
        await client.set_("guests").add("leaves", ttl=1)
        assert await mixed.copy("guests", "guests", destination_db=1)
        members = {b"leaves"}
        while b"leaves" in members:
            members = await exact.smembers("guests")
        assert members == {b"stays"}


async def test_plain_databases_are_there_when_asked_for(client: Client) -> None:
    names = DatabaseNames("default", "maps", "sets")
    async with serving(client, databases={0: names}) as gateway, Redis(port=gateway.port) as r:
        assert await r.set("plain", "v") is True
        assert await client.get("plain") == b"v"
        with refused("INCRBY needs compare-and-set"):
            await r.incr("plain")
    with pytest.raises(Misuse, match="with keys of type map, but 'sets' has keys of type set"):
        async with serving(client, databases={0: DatabaseNames("exact", "sets")}):
            pass
