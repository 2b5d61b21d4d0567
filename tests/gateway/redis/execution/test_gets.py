"""The fast path for GET: copies are never stale, and a key is looked for in all its namespaces at once."""

import random
from collections.abc import AsyncIterator
from itertools import count
from typing import Any

import pytest
import pytest_asyncio
from redis.asyncio import Redis

from quorumcache.client import Client
from quorumcache.driver import pipeline
from quorumcache.driver.pipeline import begin_reads
from quorumcache.gateway.redis import RedisGateway
from quorumcache.gateway.redis.execution import dispatch, gets, steps
from quorumcache.redis_store.database import DatabaseNames
from quorumcache.redis_store.executor import memory
from tests.support.redis_gateway import PLAIN, WITH_EXACT, Raw, refused, serving, words

pytestmark = pytest.mark.asyncio(loop_scope="module")
SPACES = WITH_EXACT


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def mixed(client: Client) -> AsyncIterator[RedisGateway]:
    async with serving(client, databases={0: DatabaseNames("exact", "maps", "sets")}) as gateway:
        yield gateway


async def test_misses_and_hits_take_one_round_trip_and_known_keys_no_read(
    mixed: RedisGateway, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    counts: list[int] = []

    def counted(space: Any, slots: list[bytes], receiver: Any) -> bool:
        counts.append(len(slots))
        return begin_reads(space, slots, receiver)

    monkeypatch.setattr(gets, "begin_reads", counted)
    monkeypatch.setattr(pipeline, "begin_reads", counted)
    monkeypatch.delattr(gets, "RunningSteps")  # It would make the second round trip.
    await client.namespace("exact").set("from python", b"v")
    async with Redis(port=mixed.port) as r:
        assert [await r.get(key) for key in ("missing", "from python") * 2] == [None, b"v"] * 2
    assert counts == [2, 1, 2, 1]


async def test_no_reply_waits_for_the_early_probes(
    mixed: RedisGateway, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The probes may go to a group that does not answer."""
    monkeypatch.setattr(gets, "begin_reads", lambda space, slots, to: True)
    await client.namespace("exact").set("cold", b"v")
    async with Redis(port=mixed.port) as r:
        assert [await r.get(key) for key in ("cold", "missing too")] == [b"v", None]


async def test_a_map_of_the_python_client_is_no_miss(mixed: RedisGateway, client: Client) -> None:
    await client.map_("user").set("name", b"Ada")
    async with Redis(port=mixed.port) as r:
        with refused("WRONGTYPE|wrong kind of value"):
            await r.get("user")


async def test_the_copy_of_a_miss_does_not_hide_a_map(mixed: RedisGateway, client: Client) -> None:
    async with Redis(port=mixed.port) as r:
        assert [await r.get("later") for _ in range(3)] == [None] * 3
        await client.map_("later").set("name", b"Ada")
        with refused("WRONGTYPE|wrong kind of value"):
            await r.get("later")


@pytest.mark.parametrize("databases", [{}, PLAIN], ids=["exact", "plain"])
async def test_pipelines_of_gets_see_each_change_of_another_gateway(client: Client, databases: Any) -> None:
    draw, hits = random.Random(1), client.counts["reads_confirmed"]
    keys = [b"k%d" % number for number in range(6)] + [b"\0zero", b"line\r\nbreak"]
    async with serving(client, databases=databases) as first, serving(client, databases=databases) as second:
        for number in (0, 3):
            model: dict[bytes, bytes] = {}
            reader = Redis(port=first.port, db=number, protocol=2 + bool(number))
            async with reader, Redis(port=second.port, db=number) as writer:
                for _ in range(20):
                    if (value := draw.choice((None, b"", b"\xc1", draw.randbytes(9)))) is None:
                        await writer.delete(key := draw.choice(keys))
                        model.pop(key, None)
                    else:
                        await writer.set(key := draw.choice(keys), value)
                        model[key] = value
                    for _ in range(2):
                        asked, pipe = draw.choices(keys, k=draw.choice((1, 5, 20))), reader.pipeline(False)
                        for key in asked:
                            pipe.get(key)
                        assert await pipe.execute() == [model.get(key) for key in asked]
    assert client.counts["reads_confirmed"] > hits + 100


async def test_gets_of_copies_are_counted_and_keep_the_limits_on_keys(client: Client) -> None:
    async with serving(client) as gateway:
        raw = await Raw.open(gateway.port)
        await raw.ask(words(b"SET", b"counted", b"v"), b"+OK\r\n")
        for _ in range(3):
            await raw.ask(words(b"GET", b"counted") * 2 + words(b"GET", b"none"), b"$1\r\nv\r\n" * 2 + b"$-1\r\n")
        tally = gateway.counts.tally
        assert (tally.hits_count, tally.misses_count, gateway.counts.calls["get"]) == (6, 3, 9)
        for key in (b"", b"k" * 1025, b"\0\xfe" + b"k" * 1021):
            assert (await raw.line(words(b"GET", key))).startswith(b"-ERR")
        await raw.close()
        assert gateway.held_bytes == 0


async def test_gets_end_when_their_time_is_over(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gets, "begin_with_copies", lambda *_: 1)
    async with serving(client, timeout_s=0.01) as gateway, Redis(port=gateway.port) as r:
        with refused("no result within 0.01 s"):
            await r.get("key")


@pytest.mark.parametrize(
    ("first", "owner", "name"),
    [
        (words(b"GET", b"k"), dispatch, "RunningJobs"),
        (words(b"DBSIZE"), dispatch, "RunningJobs"),
        (b"", gets.RunningGets, "_take_results"),
    ],
    ids=["after a step without a task", "after a step with a task", "after gets"],
)
async def test_a_bug_in_a_later_step_is_reported_and_leaves_no_client_waiting(
    client: Client, monkeypatch: pytest.MonkeyPatch, first: bytes, owner: Any, name: str
) -> None:
    bug, reported = RuntimeError("a bug"), list[Exception]()

    def fail(*_: object) -> None:
        raise bug

    async with serving(client) as gateway:
        monkeypatch.setattr(owner, name, fail)
        monkeypatch.setattr(gateway, "report", reported.append)
        raw = await Raw.open(gateway.port)
        requests = first + words(b"PING") + words(b"INCR", b"n") if first else words(b"GET", b"k")
        assert (await raw.rest(requests)).endswith(b"-ERR internal error: see the gateway's log\r\n")
        await raw.close()
    assert reported == [bug]


async def test_a_queued_read_of_a_field_does_not_overtake_a_read_of_its_hash(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def one_by_one(space: Any, parts: list[Any]) -> list[Any]:
        outcomes: list[Any] = []
        for part in parts:
            await fields.set("f", b"%d" % next(numbers))
            outcomes += await pipeline.run_pipeline(space, [part])
        return outcomes

    fields, numbers = client.map_("rising hash"), count(1)
    monkeypatch.setattr(memory, "READS_FIRST", 16)
    async with serving(client, databases=PLAIN) as gateway, Redis(port=gateway.port) as r:
        await r.hset("rising hash", "f", 0)
        monkeypatch.setattr(steps, "begin_pipeline", lambda *_: None)
        monkeypatch.setattr(steps, "run_pipeline", one_by_one)
        reads = r.pipeline(transaction=False).hget("rising hash", "f").hgetall("rising hash")
        first, whole, last = await reads.hget("rising hash", "f").execute()
    assert int(first) < int(whole[b"f"]) < int(last)


async def test_the_reads_of_one_string_keep_their_order_if_they_have_to_queue(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    numbers = count(1)

    async def last_first(space: Any, parts: list[Any]) -> list[Any]:
        outcomes: list[Any] = []
        for part in reversed(parts):
            await client.set("rising", b"%d" % next(numbers))
            outcomes[:0] = await pipeline.run_pipeline(space, [part])
        return outcomes

    await client.set("fixed", b"0")
    async with serving(client, databases=PLAIN) as gateway, Redis(port=gateway.port) as r:
        monkeypatch.setattr(steps, "begin_pipeline", lambda *_: None)
        monkeypatch.setattr(steps, "run_pipeline", last_first)
        reads = r.pipeline(transaction=False).get("rising").mget("fixed", "rising").get("rising")
        first, (fixed, second), third = await reads.execute()
    assert int(fixed) == 0 < int(first) <= int(second) <= int(third)
