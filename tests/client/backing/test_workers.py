"""Several workers in front of one database: calls in turn act as on one store, and the cache agrees in the end."""

import asyncio
import logging
import math
import sqlite3
from contextlib import closing, suppress
from dataclasses import dataclass

import pytest

import sim
from quorumcache import (
    Change,
    DeadLettered,
    SqliteStore,
    StoreFailed,
    WriteBehind,
    WriteThrough,
)
from quorumcache.core.config import NamespaceInfo
from tests.client.database_workers import FAR, each_namespace, refuse, settle, with_workers
from tests.support.flushing import drained


@each_namespace
@pytest.mark.parametrize("ttl", [None, 300])
def test_increments_in_turn_are_not_lost(ttl, namespace):
    async def story(rows, a, b, c):
        for worker in [a, b] * 5:
            await worker.set("k", await worker.get("k", 0) + 1)
        await settle(b, a)
        assert rows["k"].value == await c.get("k") == 10

    with_workers(story, ttl=ttl or namespace.ttl_s_max or None, namespaces=[namespace])


@pytest.mark.parametrize(("first", "last"), [(1, 3), (1, None), (None, 3), (None, None)])
def test_a_save_does_not_hide_the_waiting_write_of_another(first, last):
    async def story(rows, a, b, c):
        for worker, value in ((a, first), (c, 2), (b, last)):
            await (worker.set("k", value) if value else worker.delete("k"))
        await settle(a, c)
        assert [await worker.get("k") for worker in (a, b, c)] == [last] * 3

    with_workers(story)


def test_a_waiting_write_does_not_hide_the_saved_delete_of_another():
    async def story(rows, a, b, c):
        await a.set("session", "logged in")
        await b.delete("session")
        await settle(b)
        assert await a.get("session") is None
        assert [key async for key in c.plain.keys("")] == []

    with_workers(story)


def test_an_old_row_that_was_loaded_after_an_eviction_does_not_stay():
    async def story(rows, a, b, c):
        await a.set("k", "old")
        await settle(a)
        await a.set("k", "new")
        await c.plain.delete("k")
        await b.get("k")
        await asyncio.sleep(1)
        assert await a.get("k") == "new"
        await settle(a)
        assert await b.get("k") == "new"

    with_workers(story)


@pytest.mark.parametrize("kind", [WriteBehind, WriteThrough])
def test_the_later_write_wins_although_its_clock_is_behind(kind):
    async def story(rows, a, b, c):
        a.source.pause = b.source.pause = lambda: 0
        for key, first, last in (("k", a, b), ("l", b, a)):
            await first.set(key, "first")
            await last.set(key, "last")
        await settle(a, b)
        assert rows["k"].value == rows["l"].value == "last"

    for node in range(3):  # Without one node, a client has another median of the clocks.
        with_workers(story, kind, timeline=f"at 0 s cut client 1 - n{node}; at 60 s heal")


@pytest.mark.parametrize("value", [None, "short", "x" * 98], ids=["delete", "short", "at the limit"])
def test_cache_and_database_agree_after_a_slow_write_to_the_cache(value):
    async def story(rows, a, b, c):
        slow = asyncio.create_task(a.set("k", value) if value else a.delete("k"))
        await asyncio.sleep(0.07)
        await b.set("k", "near")
        await b.flush()
        await slow
        await settle(a)
        assert await c.get("k") == rows["k"].value

    with_workers(story, timeline=FAR, namespaces=[NamespaceInfo("small", value_bytes_max=100)])


def test_a_watch_sees_a_write_and_its_delete():
    async def story(rows, a, b, c):
        events = []

        async def watch():
            async with c.plain.watch("k") as changes:
                async for change in changes:
                    events.append(change)

        watching = asyncio.create_task(watch())
        for call in (asyncio.sleep(1), a.set("k", 1), settle(a), a.delete("k"), settle(a)):
            await call
            await asyncio.sleep(2)
        watching.cancel()
        assert (events[0].deleted, events[-1].deleted) == (False, True)

    with_workers(story)


def test_without_versions_the_cache_still_agrees_in_the_end():
    async def story(rows, a, b, c):
        await a.set("k", 1)
        await b.set("k", 2)
        await settle(b, a)
        assert await c.get("k") == rows["k"].value

    with_workers(story, has_versions=False)


def test_a_store_without_versions_gets_one_warning(caplog):
    async def story(rows, a, b, c):
        for _ in range(2):
            await a.set("k", 1)
            await b.set("k", 2)
            await settle(b, a)

    (log := logging.getLogger("quorumcache.database")).addHandler(caplog.handler)
    try:
        with_workers(story, has_versions=False)
    finally:
        log.removeHandler(caplog.handler)
    assert caplog.text.count("updates can get lost") == 1


def test_a_retried_dead_letter_does_not_replace_a_later_waiting_write():
    async def story(rows, a, b, c):
        a.source.on_save = refuse("old")
        await a.set("k", "old")
        await settle(a)
        a.source.on_save = refuse("nothing")
        await a.set("k", "new")
        assert await a.retry_dead() == 1
        await settle(a)
        assert (rows["k"].value, await b.get("k"), a.status.dead) == ("new", "new", 0)

    with_workers(story)


@pytest.mark.parametrize("ttl", [None, 300])
def test_a_plain_client_sees_an_ordinary_value(ttl):
    async def story(rows, a, b, c):
        async def load():
            return "loaded"

        await a.set("k", "waiting")
        assert await c.plain.ttl("k") == pytest.approx(ttl or math.inf, abs=1)
        assert {await c.plain.get_or_set("k", load, ttl=ttl) for _ in range(20)} == {"waiting"}
        assert await c.plain.get("k") == "waiting"

    with_workers(story, ttl=ttl)


def test_a_value_at_the_limit_of_its_namespace_reaches_the_cache():
    async def story(rows, a, b, c):
        await a.set("k", "x" * 98)
        assert await b.get("k") == "x" * 98

    with_workers(story, namespaces=[NamespaceInfo("small", value_bytes_max=100)])


def test_close_saves_the_writes_that_have_begun_in_their_order():
    async def story(rows, a, b, c):
        await asyncio.gather(*(a.set("k", number) for number in range(20)), a.close())
        assert rows["k"].value == await b.get("k") == 19

    with_workers(story)


def test_an_old_release_keeps_the_new_fields_of_a_waiting_write(tmp_path):
    @dataclass
    class Old:
        name: str

    @dataclass
    class New(Old):
        city: str = ""

    async def program(cluster):
        for kind in (New, Old):
            store = SqliteStore(tmp_path / "app.db", serializer=kind)
            users = WriteBehind(await cluster.client(serializer=kind), store, queue=tmp_path / "queue.db", delay=60)
            if kind is New:
                await users.set("user", New("Ada", "London"))
                await store.close()
            with suppress(StoreFailed):
                await users.close(timeout=1)
        await store.close()

    sim.check(program, [0], faults=0)
    with closing(sqlite3.connect(tmp_path / "app.db")) as database:
        assert database.execute("select value from entries").fetchall() == [(b'{"name":"Ada","city":"London"}',)]


@pytest.mark.parametrize("later_s", [0.02, 0.049, 0.07, 0.12])
def test_the_winner_of_overlapping_writes_does_not_change_at_the_save(later_s):
    async def story(rows, a, b, c):
        await a.set("first call", "is slower")
        slow = asyncio.create_task(a.set("k", "far"))
        await asyncio.sleep(later_s)
        await b.set("k", "near")
        await slow
        shown = await c.get("k")
        await settle(a, b)
        assert await c.get("k") == rows["k"].value == shown

    with_workers(story, timeline=FAR)


def test_a_retried_dead_letter_does_not_hide_the_waiting_write_of_another():
    async def story(rows, a, b, c):
        a.source.on_save = refuse("old")
        await a.set("k", "old")
        await settle(a)
        a.source.on_save = refuse("nothing")
        await b.set("k", "new")
        await a.retry_dead()
        assert await a.get("k") == "new"
        await settle(a)
        assert await c.get("k") == "new"

    with_workers(story)


def test_dead_letters_of_one_key_are_retried_in_the_order_of_their_writes():
    async def story(rows, a, b, c):
        for value in ("old", "new"):
            a.source.on_save = refuse(value)
            await a.set("k", value)
            await drained(a)
        a.source.on_save = refuse("old")
        await a.retry_dead(1)
        await drained(a)
        a.source.on_save = refuse("nothing")
        assert await a.retry_dead() == 2
        await drained(a)
        assert rows["k"].value == "new"

    with_workers(story)


def test_write_through_replaces_rows_however_far_ahead_they_are():
    async def story(rows, a, b, c):
        skew_us = a.plain.configuration.max_skew_us
        for key, ahead_us in (("near", skew_us), ("far", 100 * skew_us)):
            rows[key] = Change(key, "theirs", False, a.plain.time_us + ahead_us)
        await a.set_many({"near": "ours", "far": "ours"})
        assert {key: row.value for key, row in rows.items()} == {"near": "ours", "far": "ours"}
        await a.set("other", "ours")
        assert rows["other"].version <= a.plain.time_us

    with_workers(story, WriteThrough)


def test_a_new_row_of_another_worker_ends_the_memory_of_its_absence():
    async def story(rows, a, b, c):
        assert await a.get("k") is None
        await b.set("k", 1)
        assert await a.get("k") == 1

    with_workers(story, WriteThrough, update=False)


def test_flush_raises_for_a_write_that_the_database_refuses_and_not_for_an_older_one():
    async def story(rows, a, b, c):
        a.source.on_save = refuse("bad")
        await a.set_many({"k": "bad", "l": "good"})
        with pytest.raises(DeadLettered, match="1 of the writes"):
            await a.flush()
        await a.set("m", "good")
        await a.flush()
        assert sorted(rows) == ["l", "m"]

    with_workers(story)


@pytest.mark.parametrize("namespaces", [None, [NamespaceInfo("exact", "exact")]], ids=["plain", "exact"])
def test_workers_that_take_turns_read_the_last_large_write(namespaces):
    async def story(rows, a, b, c):
        await a.set("report", "1" * 1_100_000)
        await b.set("report", "2" * 1_100_000)
        assert [(await each.get("report"))[0] for each in (a, b, c)] == ["2"] * 3
        await settle(b, a)
        assert [(await each.get("report"))[0] for each in (a, b, c)] == ["2"] * 3

    with_workers(story, namespaces=namespaces)


def test_a_large_write_keeps_its_mark_when_it_is_renewed():
    async def story(rows, a, b, c):
        await a.set("report", "1" * 1_100_000)
        await b.set("report", "2" * 1_100_000)
        await asyncio.sleep(6)
        assert [(await each.get("report"))[0] for each in (a, b, c)] == ["2"] * 3

    with_workers(story, ttl=12)


def test_a_large_row_that_is_loaded_later_hides_no_waiting_write():
    async def story(rows, a, b, c):
        await a.set("report", "1" * 1_100_000)
        await a.flush()
        await a.set("report", "2" * 1_100_000)
        await c.plain.delete("report")
        assert [(await each.get("report"))[0] for each in (c, a)] == ["1", "2"]

    with_workers(story, namespaces=[NamespaceInfo("exact", "exact")])


@pytest.mark.parametrize("namespaces", [None, [NamespaceInfo("exact", "exact")]], ids=["plain", "exact"])
def test_an_unsaved_write_does_not_expire(namespaces):
    async def story(rows, a, b, c):
        await a.set_many({"k": "old", "gone": "old"})
        await a.flush()
        await a.set("k", "new")
        await a.delete("gone")
        for _ in range(20):
            await asyncio.sleep(1)
            assert await b.get_many(["k", "gone"]) == {"k": "new"}
        await settle(a)
        assert await a.plain.get("k") is None
        assert await b.get_many(["k", "gone"]) == {"k": "new"}

    with_workers(story, namespaces=namespaces, ttl=4)


@pytest.mark.parametrize(("kind", "ttl_s"), [(WriteThrough, 3600), (WriteBehind, math.inf)])
def test_only_the_rows_of_write_behind_live_for_ever_by_default(kind, ttl_s):
    async def story(rows, a, b, c):
        await a.set("k", "v")
        assert await a.plain.ttl("k") == pytest.approx(ttl_s, abs=1)

    with_workers(story, kind)
