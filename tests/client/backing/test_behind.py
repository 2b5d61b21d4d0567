"""Write-behind: acknowledged writes reach the database, in order, whatever happens (docs/python/database.md)."""

import asyncio
import os
import sqlite3
import stat
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Any

import pytest

from quorumcache.client import Client
from quorumcache.client.backing import Change, SqliteStore, Store, WriteBehind
from quorumcache.errors import ChangesFailed, InvalidValue, Misuse, QueueFull, StoreFailed, Unavailable
from quorumcache.testing import LocalCluster
from tests.client.backing.fake_client import FakeCache, FakeClient
from tests.support.flushing import drained
from tests.support.stores import FakeStore


@pytest.fixture
def fake() -> FakeClient:
    return FakeClient(FakeCache())


def opened(client: Client | FakeClient, store: Store, path: Path, **options: Any) -> WriteBehind:
    if isinstance(client, FakeClient):
        client = client.as_client()
    return WriteBehind(client, store, queue=path / "queue.db", **{"delay": 0.0, "durability": "process", **options})


def modes_in(directory: Path) -> dict[str, int]:
    return {file.name: stat.S_IMODE(file.stat().st_mode) for file in directory.iterdir()}


async def _until(condition: Any) -> None:
    """Wait until the condition is true. The time limit of the test is the only limit."""
    while not condition():  # noqa: ASYNC110 - what is waited for is not always an event
        await asyncio.sleep(0.002)


async def test_a_write_is_seen_at_once_and_saved_in_the_background(client: Client, tmp_path: Path) -> None:
    store = FakeStore()
    async with opened(client, store, tmp_path, ttl=60) as cache:
        store.may_save.clear()
        await cache.set("k", b"v")
        await cache.set_many({"a": b"1", b"b": b"2"})
        assert await client.get_many(["k", "a", "b"]) == {"k": b"v", "a": b"1", "b": b"2"}
        assert await cache.get_many(["k", "a", "b", "c"]) == {"k": b"v", "a": b"1", "b": b"2"}
        assert store.value("k") is None
        await cache.delete("a")
        assert await cache.get("a", b"-") == b"-"
        assert cache.status.waiting == 4
        assert cache.status.waiting_bytes == len("kva1b2a")
        store.may_save.set()
        await cache.flush(5.0)
        assert {key: row[1] for key, row in store.rows.items()} == {b"k": b"v", b"a": None, b"b": b"2"}
        assert cache.status[:2] == (0, 0)
        assert cache.status.saved == 4
        assert await cache.get_many(["k", "a", "b"]) == {"k": b"v", "b": b"2"}
        assert await client.get("k") == b"v"


async def test_only_the_owner_can_read_the_queue(fake: FakeClient, tmp_path: Path) -> None:
    umask = os.umask(0o022)
    try:
        async with opened(fake, FakeStore(), tmp_path) as cache:
            await cache.set("k", b"v")
            modes = modes_in(tmp_path)
        assert modes == dict.fromkeys(modes, 0o600)
        assert "queue.db" in modes
    finally:
        os.umask(umask)


async def test_writes_share_batches_and_keep_their_order(fake: FakeClient, tmp_path: Path) -> None:
    store = FakeStore()
    async with opened(fake, store, tmp_path, batch_max=50) as cache:
        store.may_save.clear()
        await cache.set("first", b"x")
        await _until(lambda: store.saves)
        await asyncio.gather(*[cache.set(f"k{i % 7}", b"%d" % i) for i in range(200)])
        store.may_save.set()
        await cache.flush(5.0)
        assert [len(save) for save in store.saves] == [1, 50, 50, 50, 50]
        assert [change.value for save in store.saves[1:] for change in save] == [b"%d" % i for i in range(200)]
        versions = [change.version for save in store.saves for change in save]
        assert versions == sorted(set(versions))


async def test_an_outage_of_the_database_is_reported_and_writes_are_saved_afterwards(
    fake: FakeClient, tmp_path: Path
) -> None:
    store = FakeStore()
    async with opened(fake, store, tmp_path) as cache:
        store.save_error = StoreFailed("no route to the database")
        await cache.set("k", b"1")
        await _until(lambda: len(store.saves) > 1)
        assert cache.status.problem == "no route to the database"
        assert cache.status.oldest_s > 0
        with pytest.raises(StoreFailed, match=r"1 writes are not in the database yet.*safe in .*queue\.db"):
            await cache.flush(0.01)
        store.save_error, saves = None, len(store.saves)
        store.may_save.clear()
        cache._flusher._save_timeout = 0.1
        await _until(lambda: len(store.saves) > saves)
        await _until(lambda: "longer than 0.1 s" in cache.status.problem)
        store.may_save.set()
        await cache.flush(5.0)
        assert store.value("k") == b"1"
        await _until(lambda: cache.status.problem == "")


async def test_a_refused_write_becomes_a_dead_letter_and_the_rest_is_saved(fake: FakeClient, tmp_path: Path) -> None:
    store = FakeStore()
    store.poison = {b"bad": InvalidValue("too long for the column")}
    async with opened(fake, store, tmp_path) as cache:
        await cache.set_many({f"k{i}": b"%d" % i for i in range(20)} | {"bad": b"!"} | {"last": b"x"})
        await cache.set("bad", b"!!")
        await drained(cache, 5.0)
        assert len(store.rows) == 21
        letters = await cache.dead_letters()
        assert [(one.key, one.data, one.message) for one in letters] == [
            ("bad", b"!", "too long for the column"),
            ("bad", b"!!", "too long for the column"),
        ]
        assert cache.status.dead == 2
        # The database decides, so the cache no longer shows the refused value.
        await _until(lambda: not cache.status.unrepaired)
        assert await cache.get("bad") is None
    # Dead letters outlive the process. They can be tried again or dropped.
    async with opened(fake, store, tmp_path) as cache:
        assert cache.status.dead == 2
        store.poison.clear()
        assert await cache.retry_dead(limit=1) == 1
        await drained(cache, 5.0)
        assert (cache.status.dead, store.value("bad")) == (1, b"!")
        assert await cache.drop_dead() == 1
        assert await cache.dead_letters() == []
        assert cache.status.dead == 0


async def test_dead_letters_are_retried_even_if_the_caller_is_cancelled(fake: FakeClient, tmp_path: Path) -> None:
    store = FakeStore()
    store.poison = {b"k": InvalidValue("no")}
    async with opened(fake, store, tmp_path) as cache:
        await cache.set("k", b"v")
        await drained(cache, 5.0)
        store.poison.clear()
        commit = cache._queue._commit_all

        async def commit_and_cancel() -> None:
            asking.cancel()
            await commit()

        cache._queue._commit_all = commit_and_cancel  # type: ignore[method-assign]
        asking = asyncio.create_task(cache.retry_dead())
        await asyncio.wait([asking])
        await cache._queue.idle()
        await drained(cache, 5.0)
        assert asking.cancelled()
        assert (cache.status.dead, store.value("k")) == (0, b"v")


async def test_an_error_of_unknown_kind_holds_back_its_key_only_and_ends_as_a_dead_letter(
    fake: FakeClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("quorumcache.client.backing.flusher.SAVE_RETRY_S_MAX", 0.01)
    store = FakeStore()
    store.poison = {b"odd": ZeroDivisionError("a bug of the store")}
    async with opened(fake, store, tmp_path, attempts_max=4) as cache:
        store.may_save.clear()
        await cache.set("other", b"0")
        await cache.set("odd", b"1")
        await cache.set("odd", b"2")
        await cache.set("other", b"3")
        store.may_save.set()
        await _until(lambda: store.value("other") == b"3")
        assert "a bug of the store" in cache.status.problem
        await drained(cache, 5.0)
        first, second = await cache.dead_letters()
        assert (first.data, second.data) == (b"1", b"2")
        assert first.message == "4 attempts failed, the last with: a bug of the store"
        tried = [change.value for save in store.saves for change in save if change.key == "odd" and len(save) == 1]
        assert tried == sorted(tried), "a later write was tried before the earlier one had ended"


@pytest.fixture
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the pause before a failed save is retried."""
    monkeypatch.setattr("quorumcache.client.backing.flusher.SAVE_RETRY_S_MAX", 0.01)


@pytest.mark.usefixtures("quick")
async def test_a_row_that_another_client_has_locked_holds_back_its_key_only(fake: FakeClient, tmp_path: Path) -> None:
    """If another client has locked a row, only its key waits. The write is saved when the lock is gone."""
    store = FakeStore()
    store.poison = {b"locked": StoreFailed("could not obtain lock on row")}
    async with opened(fake, store, tmp_path, attempts_max=3) as cache:
        await cache.set_many({f"k{i}": b"1" for i in range(9)} | {"locked": b"1"} | {"last": b"1"})
        await cache.set("locked", b"2")
        await _until(lambda: store.value("last") == b"1")
        for number in range(30):
            await cache.set("other", b"%d" % number)
            await _until(lambda number=number: store.value("other") == b"%d" % number)
        await _until(lambda: cache.status.waiting == 2)
        assert cache.status.dead == 0
        assert cache.status.problem == "could not obtain lock on row"
        store.poison = {}
        await cache.flush(5.0)
        assert [one.value for save in store.saves for one in save if one.key == "locked"][-1] == b"2"
        assert store.value("locked") == b"2"


@pytest.mark.usefixtures("quick")
async def test_a_write_that_fails_while_others_are_saved_becomes_a_dead_letter(
    fake: FakeClient, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    store = FakeStore()
    store.save_error = ChangesFailed("the table does not exist")
    async with opened(fake, store, tmp_path, attempts_max=3) as cache:
        await cache.set_many({f"k{i}": b"1" for i in range(9)})
        await _until(lambda: len(store.saves) > 40)
        assert (cache.status.waiting, cache.status.dead) == (9, 0), (
            "if no write can be saved, none may become a dead letter"
        )
        store.save_error, store.poison = None, {b"k4": ChangesFailed("no such function: f")}
        number = 0
        while not cache.status.dead:
            number += 1
            await cache.set("other", b"%d" % number)
            await asyncio.sleep(0.002)
        await drained(cache, 5.0)
        (letter,) = await cache.dead_letters()
        assert letter.key == "k4"
        assert "the last with: no such function: f" in letter.message
        assert all(store.value(f"k{i}") == b"1" for i in range(9) if i != 4)
        assert "the database refused 1 writes: see WriteBehind.dead_letters()" in caplog.text


async def test_a_slow_refusal_does_not_hold_up_others_for_long(
    fake: FakeClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If the database is slow to refuse one write, the other writes soon go on.

    After the slow write has timed out, it is retried separately, while the other writes are saved.
    """
    store = FakeStore()
    save, slow = store.save, asyncio.Event()

    async def save_slowly(changes: Sequence[Change]) -> Collection[str | bytes]:
        if any(change.key == "slow" for change in changes):
            await slow.wait()
        return await save(changes)

    monkeypatch.setattr(store, "save", save_slowly)
    async with opened(fake, store, tmp_path, save_timeout=0.05) as cache:
        await cache.set_many({"slow": b"1", "k": b"1"})
        await _until(lambda: store.value("k") == b"1")
        cache._flusher._save_timeout = 3600.0
        await asyncio.sleep(0.15)  # By then, the slow write is tried again.
        await cache.set("k", b"2")
        await _until(lambda: store.value("k") == b"2")
        await _until(lambda: cache.status.waiting == 1)
        slow.set()
        await drained(cache, 5.0)
        assert store.value("slow") == b"1"


async def test_an_operator_chooses_among_dead_letters(fake: FakeClient, tmp_path: Path) -> None:
    store = FakeStore()
    store.poison = {b"%d" % i: InvalidValue("no") for i in range(4)}
    async with opened(fake, store, tmp_path) as cache:
        await cache.set_many({str(i): b"v" for i in range(4)})
        await drained(cache, 5.0)
        letters = await cache.dead_letters()
        store.poison = {}
        assert await cache.retry_dead(letters=letters[1:2]) == 1
        assert await cache.drop_dead(letters=letters[3:]) == 1
        await drained(cache, 5.0)
        assert [letter.key for letter in await cache.dead_letters()] == ["0", "2"]
        assert [store.value(str(i)) for i in range(4)] == [None, b"v", None, None]


async def test_a_full_queue_waits_and_then_says_why(fake: FakeClient, tmp_path: Path) -> None:
    store = FakeStore()
    async with opened(fake, store, tmp_path, entries_max=5, bytes_max=1000, full_timeout=0.02) as cache:
        store.save_error = StoreFailed("the database is away")
        await cache.set_many({f"k{i}": b"v" for i in range(5)})
        with pytest.raises(
            QueueFull, match=r"the queue is full, and nothing happened. 5 writes .* the database is away"
        ):
            await cache.set("one more", b"v")
        assert await cache.get("one more") is None
        with pytest.raises(Misuse, match="split it"):
            await cache.set_many({f"m{i}": b"v" for i in range(6)})
        store.save_error = None
        await cache.flush(5.0)
        with pytest.raises(Misuse, match="split it"):
            await cache.set("k", bytes(1000))
        # If the queue is full, writes first wait for room.
        cache._full_timeout = 30.0
        store.may_save.clear()
        writing = [asyncio.create_task(cache.set(f"n{i}", b"v")) for i in range(20)]
        await _until(lambda: cache.status.waiting == 5)
        store.may_save.set()
        await asyncio.gather(*writing)
        await cache.flush(5.0)
        assert all(store.value(f"n{i}") == b"v" for i in range(20))
        assert (cache._count, cache._bytes) == (0, 0)


async def test_dead_letters_count_towards_the_limit_of_the_queue(fake: FakeClient, tmp_path: Path) -> None:
    store = FakeStore()
    store.poison = {b"%d" % i: InvalidValue("no") for i in range(3)}
    async with opened(fake, store, tmp_path, entries_max=3, full_timeout=0.01) as cache:
        await cache.set_many({str(i): b"v" for i in range(3)})
        await drained(cache, 5.0)
        with pytest.raises(QueueFull, match="3 dead letters"):
            await cache.set("k", b"v")
        await cache.drop_dead()
        await cache.set("k", b"v")


async def test_closing_saves_queued_writes_or_reports_the_rest(fake: FakeClient, tmp_path: Path) -> None:
    store = FakeStore()
    async with opened(fake, store, tmp_path, delay=3600.0) as cache:
        await cache.set("k", b"1")
    assert store.value("k") == b"1"
    store.save_error = StoreFailed("away")
    cache = opened(fake, store, tmp_path)
    await cache.set("k", b"2")
    await cache.set("l", b"3")
    with pytest.raises(StoreFailed, match="2 writes are not in the database yet"):
        await cache.close(timeout=0.05)
    with pytest.raises(Misuse, match="closed"):
        await cache.set("k", b"4")
    await cache.close()
    store.save_error = None
    async with opened(fake, store, tmp_path) as cache:
        assert await cache.get("k") == b"2"  # The value is not saved yet, but the queue shows it.
        await cache.flush(5.0)
    assert (store.value("k"), store.value("l")) == (b"2", b"3")


async def test_a_cancelled_write_frees_its_room_and_leaves_no_unsaved_value_in_the_cache(
    fake: FakeClient, tmp_path: Path
) -> None:
    store = FakeStore()
    async with opened(fake, store, tmp_path) as cache:
        for turns in range(8):
            writing = asyncio.create_task(cache.set(f"k{turns}", b"v"))
            for _ in range(turns):
                await asyncio.sleep(0)
            writing.cancel()
            await asyncio.gather(writing, return_exceptions=True)
        await cache._queue.idle()
        await cache.flush(5.0)
        assert (cache._count, cache._bytes, cache.status.waiting) == (0, 0, 0)
        # However each write ended, the cache shows nothing that the database lacks.
        await _until(lambda: not cache.status.unrepaired)
        for key, value in fake.cache.rows.items():
            assert store.value(key.decode()) == value


async def test_writes_are_saved_while_the_cache_is_down_and_the_cache_is_repaired_later(
    failing_cluster: LocalCluster, tmp_path: Path
) -> None:
    client = await failing_cluster.client()
    store = FakeStore()
    async with opened(client, store, tmp_path, cache_timeout=1.0) as cache:
        await cache.set("k", b"1")
        await cache.flush(5.0)
        for node in (2, 3):
            await failing_cluster.kill(node)
        await cache.set("k", b"2")
        await cache.flush(5.0)
        assert store.value("k") == b"2"
        assert await cache.get("k") == b"2"
        assert cache.status.unrepaired == 1
        assert cache.counts["cache_failures"]
        for node in (2, 3):
            await failing_cluster.restart(node)
        await _until(lambda: not cache.status.unrepaired)
        assert await client.get("k") in (None, b"2")


async def test_a_save_deletes_a_differing_value_from_the_cache(fake: FakeClient, tmp_path: Path) -> None:
    """After a save, the cache is checked. If it shows another value, the key is deleted there.

    Here another process writes last to the cache, but this process writes last to the database.
    """
    store, other = FakeStore(), FakeClient(fake.cache)
    async with opened(fake, store, tmp_path) as cache:
        store.may_save.clear()
        await cache.set_many({"k": b"mine", "l": b"mine"})
        await other.set_many({"k": b"of another"})
        store.may_save.set()
        await drained(cache, 5.0)
        await _until(lambda: not cache.status.unrepaired)
        assert fake.cache.rows == {b"l": b"mine"}
        assert await cache.get("k") == b"mine"
        # If the database has a newer value, the process's own write is deleted from the cache.
        store.rows[b"m"] = (fake.cache.clock_us + 10**9, b"newer")
        await cache.set("m", b"mine")
        await drained(cache, 5.0)
        await _until(lambda: not cache.status.unrepaired)
        assert await cache.get("m") == b"newer"


async def test_a_cache_write_with_unknown_outcome_cannot_take_effect_after_the_repair(
    fake: FakeClient, tmp_path: Path
) -> None:
    store = FakeStore()
    async with opened(fake, store, tmp_path) as cache:
        fake.failure = "unknown, late"
        await cache.set("k", b"1")
        await cache.flush(5.0)
        fake.failure = ""
        await _until(lambda: not cache.status.unrepaired)
        store.rows[b"k"] = (1 << 60, b"2")  # Another process writes to the database.
        fake.cache.deliver()
        assert fake.cache.rows == {}


async def test_a_slow_load_does_not_overwrite_a_later_write(fake: FakeClient, tmp_path: Path) -> None:
    store = FakeStore()
    store.rows = {b"k": (1, b"old"), b"l": (1, b"old")}
    async with opened(fake, store, tmp_path) as cache:
        store.may_load.clear()
        reading = [asyncio.create_task(cache.get("k")), asyncio.create_task(cache.get_many(["l"]))]
        await _until(lambda: len(store.loads) == 2)
        await cache.set_many({"k": b"new", "l": b"new"})
        await cache.flush(5.0)
        store.may_load.set()
        await asyncio.gather(*reading)
        await _until(lambda: not len(cache._calls))
        assert fake.cache.rows == {b"k": b"new", b"l": b"new"}


async def test_pending_cache_repairs_survive_a_restart(fake: FakeClient, tmp_path: Path) -> None:
    store = FakeStore()
    cache = opened(fake, store, tmp_path)
    await cache.set("k", b"1")
    await cache.flush(5.0)
    fake.failure = "down"
    await cache.set("k", b"2")
    await cache.flush(5.0)
    assert fake.cache.rows == {b"k": b"1"}
    with pytest.raises(StoreFailed, match=r"0 writes .* 1 keys of the cache may show older values"):
        await cache.close(timeout=0.05)
    fake.failure = ""
    async with opened(fake, store, tmp_path) as cache:
        assert await cache.get("k") == b"2"
        await _until(lambda: not cache.status.unrepaired)
    assert fake.cache.rows.get(b"k") in (None, b"2")


async def test_files_that_are_no_queue_or_in_use_are_refused(fake: FakeClient, tmp_path: Path) -> None:
    store = FakeStore()
    async with opened(fake, store, tmp_path):
        with pytest.raises(Misuse, match="is in use by another object of this process"):
            opened(fake, store, tmp_path)
    fake.namespace_name = "other"
    with pytest.raises(Misuse, match=r"belongs to cluster 'fake', namespace 'default', not .* 'other'"):
        opened(fake, store, tmp_path)
    (tmp_path / "queue.db").write_bytes(b"no database, but of some length" * 100)
    with pytest.raises(Misuse, match="is damaged, or not a queue"):
        opened(fake, store, tmp_path)
    (tmp_path / "queue.db").unlink()
    with sqlite3.connect(tmp_path / "queue.db") as connection:
        connection.execute("CREATE TABLE mine (x)")
    connection.close()
    with pytest.raises(Misuse, match="another program's database"):
        opened(fake, store, tmp_path)
    with pytest.raises(Misuse, match=r"cannot be opened|cannot be used"):
        opened(fake, store, tmp_path / "missing")
    with pytest.raises(Misuse, match="there are process, power"):
        opened(fake, store, tmp_path, durability="luck")


async def test_a_queue_that_cannot_be_written_acknowledges_nothing(
    fake: FakeClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = FakeStore()
    async with opened(fake, store, tmp_path, durability="power") as cache:
        await cache.set("k", b"1")
        await cache.flush(5.0)
        cache._queue._connection.execute("PRAGMA max_page_count=1")  # This is like a full disk.
        with pytest.raises(Unavailable, match=r"queue\.db cannot be written: database or disk is full"):
            await cache.set("k", bytes(50_000))
        assert await cache.get("k") == b"1"
        assert (cache._count, cache._bytes) == (0, 0)
        cache._queue._connection.execute("PRAGMA max_page_count=1000000")
        await cache.set("k", b"2")
    assert store.value("k") == b"2"


async def test_write_behind_works_with_sqlite_and_a_real_cluster(client: Client, tmp_path: Path) -> None:
    store = SqliteStore(tmp_path / "app.db")
    async with opened(client, store, tmp_path, durability="power") as cache:
        await asyncio.gather(*[cache.set(f"k{i % 100}", b"%d" % i) for i in range(1000)])
        await cache.delete_many([f"k{i}" for i in range(50)])
        with pytest.raises(InvalidValue):
            await cache.set("k", "no bytes")
        await cache.flush(10.0)
        expected = {f"k{i}": b"%d" % (900 + i) for i in range(50, 100)}
        assert await store.load([f"k{i}" for i in range(100)]) == expected
        assert await cache.get_many([f"k{i}" for i in range(100)]) == expected
    await store.close()
