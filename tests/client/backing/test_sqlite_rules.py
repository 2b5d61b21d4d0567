"""The database classes keep their promises under the documented rules of SQLite and multiprocessing."""

import asyncio
import contextlib
import shutil
import sqlite3
import subprocess
import sys
import textwrap

import pytest

from quorumcache import Change, InvalidValue, SqliteStore, Store, WriteBehind
from quorumcache.errors import QuorumCacheError
from quorumcache.testing import LocalCluster

HEAD = """
import asyncio, os, shutil, sqlite3, sys, time
from quorumcache import SqliteStore, Store, SyncWriteBehind
from quorumcache.errors import StoreFailed
from quorumcache.testing import LocalCluster

class Down(Store):
    async def load(self, keys):
        raise StoreFailed("the database is down")
    async def save(self, changes):
        raise StoreFailed("the database is down")

def saved():
    with sqlite3.connect("app.db") as database:
        return sorted(key for (key,) in database.execute("SELECT key FROM entries"))

def in_child(work):
    if (pid := os.fork()) == 0:
        try:
            work()
        except BaseException:
            import traceback
            traceback.print_exc()
        os._exit(0)
    return pid

def wait_for(name):
    while not os.path.exists(name):
        time.sleep(0.01)

def tell(name):
    open(name, "w").close()
"""


def run(directory, text, *arguments):
    (directory / "program.py").write_text(HEAD + textwrap.dedent(text))
    command = [sys.executable, "-W", "ignore", "program.py", *arguments]
    done = subprocess.run(command, cwd=directory, capture_output=True, text=True, timeout=90, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


def change_table(path, statement):
    with contextlib.closing(sqlite3.connect(path)) as database:
        database.execute(statement)
        database.commit()


def test_a_backup_of_the_directory_does_not_cost_the_queue_its_writes(tmp_path):
    """A worker copies its data directory, a second worker comes and goes, and the first one crashes."""
    text = """
        os.mkdir("data")
        with LocalCluster() as cluster:
            client = cluster.sync_client()

            def first():
                users = SyncWriteBehind(client, Down(), queue="data/queue.db")
                users.set("a", b"1")
                shutil.copytree("data", "backup")
                tell("copied")
                wait_for("visited")
                users.set("b", b"2")
                users.set("c", b"3")

            def second():
                wait_for("copied")
                SyncWriteBehind(client, SqliteStore("app.db"), queue="data/queue.db").close()
                tell("visited")

            for pid in [in_child(first), in_child(second)]:
                os.waitpid(pid, 0)
            with SyncWriteBehind(client, SqliteStore("app.db"), queue="data/queue.db") as users:
                users.set("z", b"9")
                users.flush(timeout=30)
            print(*saved())
    """
    assert run(tmp_path, text) == "a b c z"


async def test_a_renamed_value_column_does_not_become_the_value(tmp_path):
    store = SqliteStore(tmp_path / "app.db")
    await store.save([Change("ada", b"Countess", False, 1)])
    change_table(tmp_path / "app.db", "ALTER TABLE entries RENAME COLUMN value TO payload")
    try:
        with contextlib.suppress(QuorumCacheError):
            assert await store.load(["ada"]) == {"ada": b"Countess"}
    finally:
        await store.close()


async def test_a_delete_is_not_reported_as_saved_after_the_key_column_was_renamed(tmp_path):
    path = tmp_path / "app.db"
    change_table(path, "CREATE TABLE entries (key TEXT PRIMARY KEY, value BLOB)")
    store = SqliteStore(path)
    await store.save([Change("ada", b"Countess", False, 1)])
    change_table(path, "ALTER TABLE entries RENAME COLUMN key TO name")
    try:
        await store.save([Change("ada", None, True, 2)])
    except QuorumCacheError:
        return
    finally:
        await store.close()
    with contextlib.closing(sqlite3.connect(path)) as database:
        assert database.execute("SELECT count(*) FROM entries").fetchone() == (0,)


@pytest.mark.thorough
@pytest.mark.parametrize("method", ["spawn", "forkserver"])
def test_a_worker_of_multiprocessing_saves_its_writes_when_it_exits(tmp_path, method):
    """The objects are made at the top of the module, as the manual says. No node has to run."""
    subprocess.run(
        [sys.executable, "-m", "quorumcache", "init", "cluster"], cwd=tmp_path, check=True, capture_output=True
    )
    text = """
        import multiprocessing
        from quorumcache import SyncClient

        client = SyncClient("cluster", key="cluster/keys/writer-default.key")
        users = SyncWriteBehind(client, SqliteStore("app.db"), queue="queue.db", delay=2, cache_timeout=0.1)

        def work():
            users.set("from-worker", b"1")

        if __name__ == "__main__":
            users.set("from-main", b"1")
            worker = multiprocessing.get_context(sys.argv[1]).Process(target=work)
            worker.start()
            worker.join()
            users.flush(timeout=30)
            print(*saved())
    """
    assert run(tmp_path, text, method) == "from-main from-worker"


@pytest.mark.thorough
def test_a_forked_process_takes_over_the_queue_of_its_dead_parent(tmp_path):
    text = """
        with LocalCluster() as cluster:
            client = cluster.sync_client()

            def parent():
                users = SyncWriteBehind(client, SqliteStore("app.db"), queue="queue.db", delay=60)
                users.set("early", b"1")

                def daemon():
                    wait_for("parent-ended")
                    users.set("late", b"2")
                    end_s = time.monotonic() + 12
                    while time.monotonic() < end_s:
                        users.flush(timeout=30)
                        if "early" in saved():
                            break
                        time.sleep(0.2)
                    tell("daemon-ended")

                in_child(daemon)

            os.waitpid(in_child(parent), 0)
            tell("parent-ended")
            wait_for("daemon-ended")
            print(*saved())
    """
    assert run(tmp_path, text) == "early late"


async def test_a_refusal_that_quotes_an_undecodable_name_does_not_stop_the_queue(tmp_path):
    class Files(Store):
        def __init__(self):
            self.rows = {}

        async def load(self, keys):
            return {}

        async def save(self, changes):
            for change in changes:
                if change.key == b"caf\xe9":
                    raise InvalidValue(f"no such directory: {change.key.decode('utf-8', 'surrogateescape')}")
            self.rows.update({change.key: change.value for change in changes})

    store = Files()
    async with LocalCluster() as cluster, await cluster.client() as client:
        files = WriteBehind(client, store, queue=tmp_path / "queue.db")
        try:
            await files.set(b"caf\xe9", b"1")
            with contextlib.suppress(QuorumCacheError):
                await files.flush(timeout=3)
            await files.set("later", b"2")
            with contextlib.suppress(QuorumCacheError):
                await files.flush(timeout=3)
            assert (store.rows, files.status.dead) == ({"later": b"2"}, 1)
        finally:
            with contextlib.suppress(Exception):
                await asyncio.wait_for(files.close(timeout=0.5), 5)


async def test_a_key_column_of_blob_with_a_length_is_one_of_bytes(tmp_path):
    path = tmp_path / "app.db"
    change_table(path, "CREATE TABLE entries (key BLOB(16) PRIMARY KEY, value BLOB)")
    change_table(path, "INSERT INTO entries VALUES (CAST('ada' AS BLOB), CAST('Countess' AS BLOB))")
    store = SqliteStore(path)
    try:
        assert await store.load([b"ada"]) == {b"ada": b"Countess"}
    finally:
        await store.close()


async def test_the_text_keys_of_an_earlier_version_stay_readable_in_a_column_of_blob_with_a_length(tmp_path):
    path = tmp_path / "app.db"
    change_table(path, "CREATE TABLE entries (key BLOB(16) PRIMARY KEY, value BLOB)")
    change_table(path, "INSERT INTO entries VALUES ('ada', CAST('Countess' AS BLOB))")
    store = SqliteStore(path)
    try:
        assert await store.load(["ada"]) == {"ada": b"Countess"}
    finally:
        await store.close()


def test_a_write_whose_sync_failed_is_absent_or_called_unknown(tmp_path, monkeypatch):
    if sys.platform != "linux" or shutil.which("cc") is None:
        pytest.skip("needs Linux and a C compiler")
    body = 'if (access("fail-sync", F_OK)) return 0; errno = EIO; return -1;'
    functions = "".join(f"int {name}(int file) {{ {body} }}\n" for name in ("fsync", "fdatasync"))
    (tmp_path / "disk.c").write_text("#include <errno.h>\n#include <unistd.h>\n" + functions)
    subprocess.run(["cc", "-shared", "-fPIC", "-o", "disk.so", "disk.c"], cwd=tmp_path, check=True)
    monkeypatch.setenv("LD_PRELOAD", str(tmp_path / "disk.so"))
    text = """
        from quorumcache.errors import OutcomeUnknown, Unavailable

        with LocalCluster() as cluster:
            client = cluster.sync_client()

            def crashes():
                users = SyncWriteBehind(client, Down(), queue="queue.db")
                users.set("a", b"1")
                tell("fail-sync")
                try:
                    users.set("b", b"2")
                except OutcomeUnknown:
                    pass
                except Unavailable:
                    tell("nothing-was-written")
                os.remove("fail-sync")

            os.waitpid(in_child(crashes), 0)
            with SyncWriteBehind(client, SqliteStore("app.db"), queue="queue.db") as users:
                users.flush(timeout=30)
            print("a" in saved(), "b" in saved() and os.path.exists("nothing-was-written"))
    """
    assert run(tmp_path, text) == "True False"


def test_a_copy_of_its_file_costs_a_store_no_saves(tmp_path):
    text = """
        def save(store, key):
            asyncio.run(store.save([quorumcache.Change(key, b"1", False, 1)]))

        def first():
            store = SqliteStore("app.db")
            save(store, "a")
            shutil.copy("app.db", "copy.db")
            tell("copied")
            wait_for("visited")
            save(store, "b")

        def second():
            wait_for("copied")
            store = SqliteStore("app.db")
            save(store, "c")
            asyncio.run(store.close())
            tell("visited")

        import quorumcache
        for pid in [in_child(first), in_child(second)]:
            os.waitpid(pid, 0)
        print(*saved())
    """
    assert run(tmp_path, text) == "a b c"
