"""Stores and the database classes in forked processes, in the next event loop, and at exit (docs/reference/api.md)."""

import asyncio
import os
import random
import sqlite3
import textwrap
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from quorumcache.client import Client
from quorumcache.client.backing import ReadThrough, SqliteStore, WriteBehind, behind
from quorumcache.client.backing.queue import DurableQueue, Queued
from quorumcache.errors import InvalidValue, Misuse, StoreFailed
from quorumcache.testing import LocalCluster
from tests.client.backing.fake_client import FakeCache, FakeClient
from tests.support.stores import FakeStore
from tests.support.user_program import run_program, write_cluster_files

needs_fork = pytest.mark.skipif(not hasattr(os, "fork"), reason="this system has no fork")
OWNER = "cluster 'fake', namespace 'default'"
HELPERS = """
import sqlite3
from contextlib import closing

def rows():
    with closing(sqlite3.connect("app.db")) as database:
        return sorted(key for key, in database.execute("SELECT key FROM entries"))

def in_child(work, end=os._exit):
    if not (child := os.fork()):
        work()
        end(0)
    return child
"""


async def run(cluster: LocalCluster, directory: Path, text: str, **options: Any) -> list[Any]:
    if not (directory / "cluster.toml").exists():
        write_cluster_files(cluster, directory)
    return await asyncio.to_thread(run_program, directory, HELPERS + textwrap.dedent(text), **options)


@needs_fork
@pytest.mark.parametrize("gevent", [False, pytest.param(True, marks=pytest.mark.thorough)])
async def test_forked_workers_save_their_writes_and_leave_the_parents_alone(
    cluster: LocalCluster, tmp_path: Path, gevent: bool
) -> None:
    text = """
        from quorumcache.client.backing import behind
        behind.ADOPT_S = 0.05
        users = SyncWriteBehind(connect(), SqliteStore("app.db"), queue="queue.db", delay=600)
        atexit.register(users.close_store)
        atexit.register(users.close)
        users.set("saved before", b"1")
        users.flush()
        users.set("parent", b"1")

        def flushes():
            assert users.status.waiting == 0
            users.set("flushed", b"1")
            users.flush()
            say(rows())

        os.waitpid(in_child(flushes, sys.exit), 0)
        os.waitpid(in_child(lambda: None, sys.exit), 0)
        for child in [in_child(lambda: users.set(name, b"1")) for name in ("died 1", "died 2")]:
            os.waitpid(child, 0)
        while len(rows()) < 5:
            users.flush()
            time.sleep(0.02)
        users.set("at exit", b"1")
    """
    assert await run(cluster, tmp_path, text, gevent=gevent) == [["flushed", "saved before"]]
    with closing(sqlite3.connect(tmp_path / "app.db")) as database:
        keys = {key for (key,) in database.execute("SELECT key FROM entries")}
    assert keys == {"saved before", "parent", "flushed", "died 1", "died 2", "at exit"}


@pytest.mark.thorough
async def test_a_program_that_never_closes_saves_at_exit(cluster: LocalCluster, tmp_path: Path) -> None:
    """Python reports the open files only if the client's thread ends before the interpreter, which is a race."""
    text = """
        import warnings
        warnings.filterwarnings("ignore", "unclosed database", ResourceWarning)
        atexit.register(lambda: say(rows()))
        SyncWriteBehind(connect(), SqliteStore("app.db"), queue="queue.db", delay=600).set("k", b"1")
    """
    assert await run(cluster, tmp_path, text) == [["k"]]


async def test_all_classes_work_in_one_loop_after_the_other(cluster: LocalCluster, tmp_path: Path) -> None:
    text = """
        client, store = connect(Client), SqliteStore("app.db")
        later = WriteBehind(client, store, queue="queue.db", delay=600, full_timeout=60)
        first, reader = WriteThrough(client, store), ReadThrough(client, store)

        async def job(number):
            await later.set(f"later {number}", b"1")
            await first.set(f"first {number}", b"1")
            await reader.invalidate(f"first {number}")
            assert await reader.get(f"first {number}") == b"1"

        async def end():
            for each in (later, first, reader, store, client):
                await each.close()

        for number in range(3):
            loop = asyncio.new_event_loop()
            loop.run_until_complete(job(number))
            loop.close()
        asyncio.run(job(3))
        gc.collect()
        say([key for key in rows() if "later" in key])
        asyncio.run(end())
        say(len(rows()))
    """
    assert await run(cluster, tmp_path, text) == [["later 0", "later 1", "later 2"], 8]


async def test_a_second_loop_is_refused_while_the_first_runs(tmp_path: Path) -> None:
    async with WriteBehind(FakeClient(FakeCache()).as_client(), FakeStore(), queue=tmp_path / "queue.db") as users:
        with pytest.raises(Misuse, match="another event loop"):
            await asyncio.to_thread(lambda: asyncio.run(users.set("k", b"v")))
        assert users.status.waiting == 0


async def test_other_clients_see_a_waiting_delete_and_no_note_stays(cluster: LocalCluster, tmp_path: Path) -> None:
    one, other, store = await cluster.client(), await cluster.client(), FakeStore()
    async with ReadThrough(other, store, missing_ttl=0, cache_timeout=30) as reader:
        async with WriteBehind(one, store, queue=tmp_path / "queue.db", delay=600, cache_timeout=30) as writer:
            await writer.set("k", b"v")
            await writer.flush()
            await writer.delete("k")
            assert store.value("k") == b"v"
            assert (await reader.get("k", "none"), await reader.get_many(["k"])) == ("none", {})
            assert (await other.get("k", "none"), await other.exists("k")) == ("none", False)
        assert [key async for key in other.keys("")] == []
        assert await reader.get("k") is None


async def test_an_old_value_that_is_loaded_after_an_eviction_does_not_outlive_the_save(
    client: Client, cluster: LocalCluster, tmp_path: Path
) -> None:
    store, other = FakeStore(), await cluster.client()
    writer = WriteBehind(client, store, queue=tmp_path / "queue.db", delay=600, cache_timeout=30)
    await writer.set("k", b"new")
    await other.delete("k")  # As an eviction would.

    async def load(key: Any) -> bytes:
        await writer.close(timeout=60)
        return b"old"

    async with ReadThrough(other, load, cache_timeout=30) as reader:
        assert await reader.get("k") == b"old"
        await asyncio.gather(*reader._calls._tasks)
    assert await other.get("k") is None


async def test_an_unknown_error_makes_no_dead_letter_while_the_database_is_away(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("quorumcache.client.backing.flusher.SAVE_RETRY_S_MAX", 0.001)
    store = FakeStore()
    store.save_error = store.load_error = RuntimeError("a driver's own error for a lost connection")
    async with WriteBehind(FakeClient(FakeCache()).as_client(), store, queue=tmp_path / "q", attempts_max=2) as users:
        await users.set("k", b"v")
        while len(store.saves) < 5:
            with pytest.raises(StoreFailed, match="not in the database"):
                await users.flush(0.02)
        store.save_error = store.load_error = None
    assert store.value("k") == b"v"


@pytest.mark.parametrize("option", ["batch_max", "entries_max", "bytes_max", "attempts_max"])
@pytest.mark.parametrize("number", [0, -1, "10", None, True, float("nan")])
async def test_a_bad_limit_is_refused_before_the_queue_is_opened(tmp_path: Path, option: str, number: Any) -> None:
    with pytest.raises(InvalidValue, match=option):
        WriteBehind(FakeClient(FakeCache()).as_client(), FakeStore(), queue=tmp_path / "q", **{option: number})
    assert not await asyncio.to_thread(os.listdir, tmp_path)


# --- the files of processes that have ended ---


async def _leave_file(path: Path, writes: list[Queued], dead: list[Queued]) -> None:
    queue = DurableQueue(str(path), durability="process", owner=OWNER)
    await queue.append(writes + dead, lambda: None, lambda: None)
    await queue.remove((), dead=[(one, "refused") for one in dead])
    await queue.close()


async def test_a_damaged_file_of_another_process_is_reported_and_kept(tmp_path: Path) -> None:
    (damaged := tmp_path / "q-process-1").write_bytes(b"not a database" * 100)
    await _leave_file(tmp_path / "q-process-2", [Queued(1, b"k", True, b"v", 5)], [])
    async with WriteBehind(FakeClient(FakeCache()).as_client(), FakeStore(), queue=tmp_path / "q") as users:
        assert await users.get("k") == b"v"
        assert "q-process-1 is damaged" in users.status.problem
    assert damaged.stat().st_size == 1400


async def _loses_a_write(directory: Path, seed: int, patch: pytest.MonkeyPatch) -> bool:
    """Start on the files of three processes, and crash at random commits. Return whether a last write is missing."""
    draw, store, last = random.Random(seed), FakeStore(), {}
    versions = draw.sample(range(1, 1000), 12)
    for number in range(3):
        own = sorted(versions[4 * number : 4 * number + 4])
        writes = [Queued(seq, b"k%d" % draw.randrange(4), True, b"%d" % v, v) for seq, v in enumerate(own, 1)]
        await _leave_file(directory / f"q-process-{number + 1}", writes, [Queued(9, b"dead", True, b"", number + 1)])
        for one in writes:
            last[one.key] = max(last.get(one.key, 0), one.version)
    execute = DurableQueue._execute
    for crashes in (True, True, False):
        left = draw.randrange(6)

        def execute_until_crash(queue: DurableQueue, jobs: Any, crashes: bool = crashes) -> None:
            nonlocal left
            if crashes and (left := left - 1) < 0:
                raise sqlite3.OperationalError("the process is gone")
            execute(queue, jobs)

        patch.setattr(DurableQueue, "_execute", execute_until_crash)
        users = WriteBehind(FakeClient(FakeCache()).as_client(), store, queue=directory / "q", durability="process")
        letters = await users.dead_letters()
        try:
            await users.close(timeout=0 if crashes else 60)
        except StoreFailed:
            assert crashes
    patch.setattr(DurableQueue, "_execute", execute)
    saved = {key: int(store.value(key.decode()) or 0) for key in last}
    return saved != last or {letter.version for letter in letters} != {1, 2, 3}


@pytest.mark.parametrize("seed", range(5))
async def test_no_crash_during_a_takeover_loses_a_write(
    tmp_path: Path, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert not await _loses_a_write(tmp_path, seed, monkeypatch)


@pytest.mark.thorough
async def test_the_crashes_catch_a_takeover_that_empties_the_other_file_first(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    take_over = DurableQueue.take_over

    async def empty_first(queue: DurableQueue, other: DurableQueue, *rest: Any) -> None:
        await other._commit([("DELETE FROM pending", [()]), ("DELETE FROM dead", [()])])
        await take_over(queue, other, *rest)

    monkeypatch.setattr(behind.DurableQueue, "take_over", empty_first)
    for seed in range(20):
        (directory := tmp_path / str(seed)).mkdir()
        if await _loses_a_write(directory, seed, monkeypatch):
            return
    pytest.fail("the broken takeover lost nothing")


async def test_a_store_refuses_a_connection_that_a_fork_without_hooks_copied(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = SqliteStore(tmp_path / "app.db")
    await store.load(["k"])
    with monkeypatch.context() as patch:
        patch.setattr(store._thread, "process", -1)
        with pytest.raises(Misuse, match="--py-call-uwsgi-fork-hooks"):
            await store.load(["k"])
    await store.close()
