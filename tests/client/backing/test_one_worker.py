"""The order between workers costs a single worker little, also in outages and with unusual stores."""

import asyncio
import random
from contextlib import suppress

import pytest

from quorumcache import StoreFailed, WriteBehind, WriteThrough
from quorumcache.core.client.pending_write import StampRange
from quorumcache.driver.namespace.operations import Fill
from tests.client.database_workers import FAR, Table, each_namespace, refuse, settle, with_workers
from tests.support.slow_rows import calmly

OUTAGE = "at 5 s cut n1 n2; at 60 s heal"
each_kind = pytest.mark.parametrize("kind", [WriteBehind, WriteThrough])


async def until(time_s):
    await asyncio.sleep(time_s - asyncio.get_running_loop().time())


async def seconds(call):
    start_s = asyncio.get_running_loop().time()
    await call
    return asyncio.get_running_loop().time() - start_s


async def read_often(worker, value):
    for _ in range(10):
        assert await worker.get("k") == value


@each_kind
def test_a_lagging_replica_does_not_bring_back_the_old_value(kind):
    async def story(rows, a, b, c):
        await a.set("k", "old")
        await settle(a)
        replica = Table(dict(rows))
        a.source.load, a.source.load_versions = replica.load, replica.load_versions
        await a.set("k", "new")
        first = await a.get("k")
        replica.rows = rows
        await settle(a)
        assert (first, await b.get("k")) == ("new", "new")

    with_workers(story, kind)


@each_kind
def test_a_store_that_adds_a_field_keeps_its_cache(kind):
    async def story(rows, a, b, c):
        async def load(keys):
            return {key: {**rows[key].value, "id": 7} for key in keys}

        a.source.load = load
        await a.set("k", {"name": "Ada"})
        await settle(a)
        assert await c.plain.get("k") == {"name": "Ada"}

    with_workers(story, kind)


@each_kind
def test_a_write_costs_one_cache_write_and_one_save(kind):
    async def story(rows, a, b, c):
        queries = []
        a.source.pause = lambda: queries.append(1) or 0
        assert await seconds(a.set("k", 1)) < 1.2 * await seconds(a.plain.set("l", 1))
        await read_often(a, 1)
        await settle(a)
        # Each query is a request and a reply. A write through also checks the row's version.
        assert len(queries) == (2 if kind is WriteBehind else 4)

    with_workers(story, kind, timeline=FAR)


@each_kind
def test_a_write_is_safe_before_it_waits_for_the_cache(kind):
    async def story(rows, a, b, c):
        await until(6)
        with suppress(TimeoutError):
            await asyncio.wait_for(a.set("k", 1), 0.5)
        assert await seconds(a.set("l", 1)) < 2.1
        await until(70)
        await settle(a)
        assert sorted(rows) == ["k", "l"]

    with_workers(story, kind, timeline=OUTAGE)


@pytest.mark.parametrize(("written_s", "longest_s"), [(3, 2.1), (6, 0.01)])
def test_reads_of_a_waiting_write_do_not_each_wait_in_an_outage(written_s, longest_s):
    async def story(rows, a, b, c):
        await until(written_s)
        await a.set("k", 1)
        await until(10)
        assert await seconds(read_often(a, 1)) < longest_s
        await until(70)

    with_workers(story, timeline=OUTAGE)


def test_writes_do_not_each_wait_in_an_outage_and_show_at_once_after_it():
    async def story(rows, a, b, c):
        await until(54)
        assert sum([await seconds(a.set("k", number)) for number in range(10)]) < 4
        await until(65)
        await a.set("k", "back")
        assert await b.get("k") == "back"

    with_workers(story, timeline="at 53 s cut n1 n2; at 58 s heal")


def test_a_write_that_is_slower_than_the_short_wait_shows_again_after_an_outage():
    async def story(rows, a, b, c):
        await until(5)
        number = 0
        while asyncio.get_running_loop().time() < 15:
            number += 1
            await a.set("k", number)
        for later in range(number + 1, number + 6):
            await a.set("k", later)
            assert await b.get("k") == later

    far = [f"slow client 1 -> n{node} by 150 ms" for node in range(4)]
    timeline = [*(f"at 0 s {x}" for x in far), "at 4 s cut n1 n2", "at 8 s heal", *(f"at 8.001 s {x}" for x in far)]
    with_workers(story, timeline="; ".join([*timeline, "at 60 s heal"]))


def test_reads_of_an_expired_waiting_write_do_not_each_wait_for_the_database():
    async def story(rows, a, b, c):
        await a.set("k", 1)
        a.source.pause = lambda: 1000
        await asyncio.sleep(3)
        assert await seconds(read_often(a, 1)) < 2.1
        a.source.pause = lambda: 0

    with_workers(story, ttl=1)


def test_a_repair_does_not_need_the_database():
    async def story(rows, a, b, c):
        async def fail(keys):
            raise StoreFailed("the connection broke")

        await a.set("k", "new")
        await c.plain.set("k", "old")
        a.source.load_versions = fail
        await a.close()
        assert await b.get("k") == "new"

    with_workers(story)


async def write_ahead(client, key):
    """Leave a stamp in the future, as a writer with a fast clock does."""
    stamp_us = client.time_us + client.configuration.max_skew_us * 9 // 10
    operations = client._operations
    await operations.write_fills([Fill(operations.slot(key), b"0", 0, b"", StampRange(stamp_us, stamp_us))])
    assert await client.get(key) == 0


@each_kind
def test_a_stamp_in_the_future_delays_no_write(kind):
    async def story(rows, a, b, c):
        await write_ahead(c.plain, "k")
        assert max(await asyncio.gather(seconds(a.set("k", 1)), seconds(a.set("l", 1)))) < 0.05
        await b.set_many({"k": 2, "l": 2})
        await settle(b, a)
        assert rows["k"].value == rows["l"].value == 2

    with_workers(story, kind)


def test_a_write_in_an_outage_replaces_one_with_a_stamp_in_the_future():
    async def story(rows, a, b, c):
        await until(4.95)
        await write_ahead(c.plain, "k")
        await a.set("k", 1)
        await a.flush()
        await until(5.01)
        await a.set("k", 2)
        await until(70)
        await settle(a)
        assert rows["k"].value == await b.get("k") == 2

    with_workers(story, timeline=OUTAGE)


@each_namespace
def test_a_value_is_not_reloaded_after_a_touch(namespace):
    async def story(rows, a, b, c):
        async def load():
            return "loaded"

        await a.set("k", "waiting")
        await c.plain.touch("k", ttl=60)
        for _ in range(5):
            assert await c.plain.get_or_set("k", load, ttl=60) == "waiting"
            await asyncio.sleep(0.1)

    with_workers(story, namespaces=[namespace], ttl=namespace.ttl_s_max or None)


def test_a_refused_value_does_not_stay_after_a_touch():
    async def story(rows, a, b, c):
        a.source.on_save = refuse("bad")
        await a.set("k", "bad")
        await c.plain.touch("k", ttl=600)
        await settle(a)
        assert await b.get("k") is None

    with_workers(story)


@each_namespace
@pytest.mark.parametrize("has_versions", [True, False])
def test_a_single_worker_reads_its_last_write(namespace, has_versions):
    async def story(rows, a, b, c):
        draw = random.Random(1)

        async def write(value, wait_s):
            await asyncio.sleep(wait_s)
            await (a.set("k", value) if value else a.delete("k"))

        for _ in range(25):
            values, step_s = draw.choices([None, 1, 2, 3], k=3), draw.uniform(0.0001, 0.003)
            await asyncio.gather(*(write(value, at * step_s) for at, value in enumerate(values)))
            assert await a.get("k") == values[-1]
            if draw.random() < 0.5:
                await a.flush()
                assert await a.get("k") == rows["k"].value == values[-1]

    with_workers(story, namespaces=[namespace], has_versions=has_versions, ttl=300)


def test_a_retry_does_not_put_an_earlier_write_over_a_later_one(tmp_path):
    async def program(cluster):
        rows = {}
        client = await cluster.client(serializer="json")
        patient = client.namespace(attempts=10)
        keys = [f"k{number}" for number in range(8)]

        async def write_twice(key, time_s):
            await until(time_s)
            first = asyncio.create_task(worker.set(key, "first"))
            await asyncio.sleep(0.6)
            await asyncio.gather(first, worker.set(key, "last"))

        async with WriteBehind(patient, Table(rows), queue=tmp_path / "queue", durability="process") as worker:
            await asyncio.gather(*(write_twice(key, 4.4 + number / 10) for number, key in enumerate(keys)))
            await settle(worker)
            saved = {key: row.value for key, row in rows.items()}
            assert await worker.get_many(keys) == saved == dict.fromkeys(keys, "last")
            assert await client.get_many(keys) == saved

    calmly(program, round_trip_ms=1, timeline="at 3 s kill n0 n1; at 5 s heal")
