"""The PostgreSQL store with a real server: the checks for every store, existing tables, and a server that fails."""

import asyncio
import json
import signal
import ssl
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pytest

from quorumcache.client.backing import PostgresStore, WriteBehind
from quorumcache.errors import InvalidKey, InvalidValue, Misuse, StoreFailed
from quorumcache.testing import LocalCluster
from tests.client.backing import postgres
from tests.client.backing.fake_client import FakeCache, FakeClient
from tests.support import stores
from tests.support.flushing import drained
from tests.support.stores import gone, put
from tests.support.user_program import run_program, write_cluster_files

asyncpg = pytest.importorskip("asyncpg", reason='PostgresStore needs asyncpg: pip install "quorumcache[postgres]"')

pytestmark = [pytest.mark.slow, pytest.mark.postgres]


@pytest.fixture(scope="module")
def server() -> Iterator[postgres.Postgres]:
    with postgres.running() as server:
        if isinstance(server, str):
            pytest.skip(f"no PostgreSQL on this machine, and none could be installed: {server}")
        yield server


@pytest.fixture
async def connection(server: postgres.Postgres) -> AsyncIterator[Any]:
    connection = await asyncpg.connect(server.dsn)
    await connection.execute("DROP SCHEMA public CASCADE; CREATE SCHEMA public")
    yield connection
    await connection.close()


@pytest.fixture
async def store(server: postgres.Postgres, connection: Any) -> AsyncIterator[PostgresStore]:
    store = PostgresStore(server.dsn, timeout=10.0)
    yield store
    await store.close()


@pytest.mark.parametrize(
    "check", [stores.check_values, stores.check_order, stores.check_versions, stores.check_refusals]
)
async def test_the_store_passes_the_common_checks(store: PostgresStore, check: Any) -> None:
    await check(store)


async def test_purging_removes_rows_of_deleted_keys_only(store: PostgresStore) -> None:
    await store.save([put("a", b"1", 1), gone("b", 2), gone("c", 9)])
    assert await store.purge(5) == 1
    assert await store.load(["a"]) == {"a": b"1"}
    assert list(await store.save([put("b", b"x", 1), put("c", b"x", 1)])) == ["c"]


@pytest.mark.parametrize("kind", ["jsonb", "json", "text"])
async def test_an_existing_table_with_other_column_names_can_be_used(
    server: postgres.Postgres, connection: Any, kind: str
) -> None:
    await connection.execute(
        f"CREATE TABLE people (id varchar(20) PRIMARY KEY, doc {kind} NOT NULL, seen int DEFAULT 3)"
    )
    await connection.execute("INSERT INTO people VALUES ('ada', '{\"name\": \"Ada\"}')")
    options = {"table": "public.people", "key_column": "id", "value_column": "doc", "serializer": "json"}
    store = PostgresStore(server.dsn, **options)
    assert await store.load(["ada", "bob"]) == {"ada": {"name": "Ada"}}
    assert not await store.save([put("ada", {"name": "Ada L."}, 5), put("bob", [1], 1), gone("eve", 1)])
    assert not await store.save([gone("bob", 0), put("cyd", 7, 0)])
    assert await store.load(["ada", "bob", "cyd"]) == {"ada": {"name": "Ada L."}, "cyd": 7}
    with pytest.raises(InvalidValue, match="too long"):
        await store.save([put("dan", 1, 1), put("k" * 21, 1, 1)])
    assert await store.load(["dan"]) == {}
    assert await store.purge(1 << 60) == 0
    await store.close()
    assert await connection.fetchval("SELECT seen FROM people WHERE id = 'ada'") == 3


async def test_a_table_with_keys_of_bytes(server: postgres.Postgres, connection: Any) -> None:
    await connection.execute("CREATE TABLE raw (key bytea PRIMARY KEY, value text, version bigint)")
    async with asyncpg.create_pool(server.dsn, min_size=1, max_size=1) as pool:
        store = PostgresStore(pool, table="raw")
        assert not await store.save([put(b"\xff\x00", b"x", 5), put("k", b"y", 5)])
        assert list(await store.save([put(b"\xff\x00", b"old", 4)])) == [b"\xff\x00"]
        assert await store.load([b"\xff\x00", "k"]) == {b"\xff\x00": b"x", "k": b"y"}
        for value in (b"\xff", b"a\0b"):
            with pytest.raises(InvalidValue, match=r"column of text cannot hold|NUL"):
                store.check(put("k", value, 6))
        await store.close()
        assert await pool.fetchval("SELECT 1") == 1  # The store does not close a pool that it was given.


@pytest.mark.parametrize("is_versioned", [True, False])
@pytest.mark.parametrize("kind", ["char(9)", "citext", "text COLLATE caseless"])
async def test_the_database_decides_which_keys_are_equal(
    server: postgres.Postgres, connection: Any, kind: str, is_versioned: bool
) -> None:
    await connection.execute("CREATE EXTENSION IF NOT EXISTS citext")
    await connection.execute(
        "CREATE COLLATION caseless (provider = icu, locale = 'und-u-ks-level2', deterministic = false)"
    )
    version = ", version bigint" if is_versioned else ""
    await connection.execute(f"CREATE TABLE own (key {kind} PRIMARY KEY, value char(5){version})")
    await connection.execute(f"INSERT INTO own VALUES ('ada', 'Ada'{', 1' if is_versioned else ''})")
    store = PostgresStore(server.dsn, table="own")
    same = "ada " if kind.startswith("char") else "ADA"
    assert await store.load(["ada", same, "bob"]) == {"ada": b"Ada", same: b"Ada"}
    assert not await store.save([put("ada", b"1", 5), put("bob", b"2", 5)])
    # If two keys name the same row, the later change wins, and `save` returns the earlier change's key.
    assert list(await store.save([put(same, b"old", 6), put("ada", b"new", 7), put("bob", b"3", 6)])) == [same]
    assert await store.load([same, "bob"]) == {same: b"new", "bob": b"3"}
    if is_versioned:
        assert list(await store.save([put(same, b"older", 6)])) == [same]
    assert not await store.save([gone(same, 8)])
    assert await store.load(["ada", "bob"]) == {"bob": b"3"}
    with pytest.raises(InvalidValue, match="ends with a space"):
        await store.save([put("ada", b"x ", 9)])
    await store.close()


async def test_a_pool_with_a_codec_of_its_own_for_jsonb(server: postgres.Postgres, connection: Any) -> None:
    async def init(connection: Any) -> None:
        for kind in ("json", "jsonb"):
            await connection.set_type_codec(kind, encoder=json.dumps, decoder=json.loads, schema="pg_catalog")

    await connection.execute("CREATE TABLE docs (key text PRIMARY KEY, value jsonb, version bigint)")
    async with asyncpg.create_pool(server.dsn, min_size=1, max_size=1, init=init) as pool:
        store = PostgresStore(pool, table="docs", serializer="json")
        assert not await store.save([put("ada", {"name": "Ada"}, 1), put("n", 7, 1), gone("bob", 1)])
        assert await store.load(["ada", "n", "bob"]) == {"ada": {"name": "Ada"}, "n": 7}
        assert await pool.fetchval("SELECT value->>'name' FROM docs WHERE key = 'ada'") == "Ada"
        await store.close()


@pytest.mark.parametrize("check", [stores.check_values, stores.check_versions])
async def test_behind_pgbouncer_in_transaction_mode(server: postgres.Postgres, connection: Any, check: Any) -> None:
    """Each transaction may run on another connection to the server."""
    with server.bouncer() as dsn:
        if not dsn:
            pytest.skip("no PgBouncer on this machine, and none could be installed")
        # Two processes have their own pools, and prepare different statements.
        store, other = (PostgresStore(dsn, timeout=10.0, table=table) for table in ("entries", "others"))
        await check(store)
        assert await store._is_pooled()

        async def use(store: PostgresStore, number: int) -> None:
            key = f"k{number}"
            assert not await store.save([put(key, b"%d" % number, 100)])
            assert await store.load([key, "none"]) == {key: b"%d" % number}

        await asyncio.gather(*(use((store, other)[i % 2], i) for i in range(100)))
        await store.close()
        await other.close()


async def test_an_unsuitable_table_or_setting_gives_a_clear_error(server: postgres.Postgres, connection: Any) -> None:
    await connection.execute("CREATE TABLE numbers (key int PRIMARY KEY, value bytea)")
    store = PostgresStore(server.dsn, table="numbers")
    with pytest.raises(Misuse, match=r"needs a column key of bytea or text .*; it has key int4, value bytea"):
        await store.load(["k"])
    await store.close()
    with pytest.raises(Misuse, match="closed"):
        await store.load(["k"])
    with pytest.raises(Misuse, match="ASCII"):
        PostgresStore(server.dsn, key_column='"key"')
    store = PostgresStore(server.dsn, serializer="str")
    await connection.execute("CREATE TABLE entries (key text PRIMARY KEY, value bytea, version bigint)")
    await connection.execute("INSERT INTO entries VALUES ('k', '\\xff', 1)")
    with pytest.raises(InvalidValue, match="not UTF-8"):
        await store.load(["k"])
    with pytest.raises(InvalidKey):
        await store.load(["a\0b"])
    await store.close()


async def test_two_processes_that_save_the_same_keys_in_other_orders_do_not_block_each_other(
    server: postgres.Postgres, connection: Any
) -> None:
    # Both processes also create the table.
    first, second = PostgresStore(server.dsn), PostgresStore(server.dsn)
    keys = [f"k{i}" for i in range(200)]
    for turn in range(5):
        await asyncio.gather(
            first.save([put(key, b"1", 2 * turn) for key in keys]),
            second.save([put(key, b"2", 2 * turn + 1) for key in reversed(keys)]),
        )
    assert set((await first.load(keys)).values()) == {b"2"}
    await first.close()
    await second.close()


async def test_a_server_crash_gives_a_clear_error_and_the_store_reconnects(
    server: postgres.Postgres, store: PostgresStore
) -> None:
    await store.save([put("k", b"1", 1)])
    server.stop(signal.SIGQUIT)
    try:
        for _ in range(3):
            with pytest.raises(StoreFailed, match=r"cannot be (reached|used)"):
                await store.save([put("k", b"2", 2)])
    finally:
        server.start()
    for attempt in range(10):
        try:
            await store.save([put("k", b"2", 2)])
            break
        except StoreFailed:  # This is a connection of the pool that broke with the server.
            assert attempt < 9
    assert await store.load(["k"]) == {"k": b"2"}


async def test_write_behind_survives_a_crash_of_the_server_and_a_refused_row(
    server: postgres.Postgres, connection: Any, tmp_path: Path
) -> None:
    await connection.execute(
        "CREATE TABLE entries (key text PRIMARY KEY, value bytea CHECK (length(value) < 10), version bigint NOT NULL)"
    )
    store = PostgresStore(server.dsn, timeout=10.0)
    client = FakeClient(FakeCache())
    async with WriteBehind(client.as_client(), store, queue=tmp_path / "queue.db", durability="process") as cache:
        await cache.set_many({f"k{i}": b"1" for i in range(300)})
        await drained(cache, 10.0)
        server.stop(signal.SIGQUIT)
        try:
            await cache.set_many({f"k{i}": b"2" for i in range(100)} | {"long": b"x" * 11})
            with pytest.raises(StoreFailed, match="101 writes are not in the database yet"):
                await drained(cache, 0.3)
            assert "the database cannot be" in cache.status.problem
        finally:
            server.start()
        await drained(cache, 20.0)
        (letter,) = await cache.dead_letters()
        assert (letter.key, "check constraint" in letter.message) == ("long", True)
    expected = {f"k{i}": b"2" if i < 100 else b"1" for i in range(300)}
    assert await store.load([*expected, "long"]) == expected
    await store.close()


async def test_write_behind_goes_on_beside_rows_that_fail(
    server: postgres.Postgres, connection: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Write-behind saves the other rows if some of them fail.

    A trigger raises an error, row-level security forbids a row, and another client has locked a row.
    """
    monkeypatch.setattr("quorumcache.client.backing.flusher.SAVE_RETRY_S_MAX", 0.05)
    await connection.execute(
        """
        CREATE TABLE entries (key text PRIMARY KEY, value bytea, version bigint NOT NULL);
        CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            IF new.value = 'no' THEN RAISE 'no such thing'; END IF; RETURN new; END $$;
        CREATE TRIGGER refuse BEFORE INSERT ON entries FOR EACH ROW EXECUTE FUNCTION refuse();
        ALTER TABLE entries ENABLE ROW LEVEL SECURITY;
        CREATE POLICY mine ON entries USING (true) WITH CHECK (key <> 'theirs');
        DROP ROLE IF EXISTS app;
        CREATE ROLE app LOGIN;
        GRANT ALL ON entries TO app;
        GRANT USAGE ON SCHEMA public TO app;
        INSERT INTO entries VALUES ('locked', '0', 1);
        """
    )
    store = PostgresStore(server.dsn.replace("tests@", "app@"), timeout=0.5)
    client = FakeClient(FakeCache())
    options: dict[str, Any] = {"queue": tmp_path / "queue.db", "durability": "process", "delay": 0}
    async with WriteBehind(client.as_client(), store, **options) as cache:
        async with connection.transaction():
            await connection.execute("SELECT * FROM entries WHERE key = 'locked' FOR UPDATE")
            await cache.set_many({"raised": b"no", "theirs": b"1", "locked": b"1"} | {f"k{i}": b"1" for i in range(50)})
            number = 0
            while cache.status.dead < 2 or cache.status.waiting > 1:
                number += 1
                await cache.set("other", b"%d" % number)
                await asyncio.sleep(0.02)
            assert cache.status.waiting == 1
        await drained(cache, 10.0)
        letters = {letter.key: letter for letter in await cache.dead_letters()}
        assert set(letters) == {"raised", "theirs"}
        assert "no such thing" in letters["raised"].message
        assert "row-level security" in letters["theirs"].message
        await connection.execute("DROP POLICY mine ON entries; CREATE POLICY all_rows ON entries USING (true)")
        assert await cache.retry_dead(letters=[letters["theirs"]]) == 1
        await drained(cache, 10.0)
    keys = [*(f"k{i}" for i in range(50)), "locked", "theirs"]
    assert await store.load([*keys, "raised"]) == dict.fromkeys(keys, b"1")
    await store.close()


async def test_write_behind_waits_for_a_table_that_is_away(
    server: postgres.Postgres, store: PostgresStore, connection: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("quorumcache.client.backing.flusher.SAVE_RETRY_S_MAX", 0.01)
    await store.save([put("k0", b"0", 0)])
    await connection.execute("ALTER TABLE entries RENAME TO away")
    client = FakeClient(FakeCache())
    async with WriteBehind(
        client.as_client(), store, queue=tmp_path / "queue.db", durability="process", attempts_max=2
    ) as cache:
        await cache.set_many({f"k{i}": b"1" for i in range(20)})
        with pytest.raises(StoreFailed, match=r'20 writes .* relation "entries" does not exist'):
            await cache.flush(1.0)
        assert cache.status.dead == 0
        await connection.execute("ALTER TABLE away RENAME TO entries")
        await cache.flush(10.0)
    assert len(await store.load([f"k{i}" for i in range(20)])) == 20


async def test_an_address_where_nothing_answers_is_a_clear_error() -> None:
    store = PostgresStore("postgresql://nobody@127.0.0.1:1/none", timeout=2.0)
    with pytest.raises(StoreFailed, match="cannot be reached"):
        await store.load(["k"])
    await store.close()


@pytest.mark.parametrize(
    "setting",
    ["target_session_attrs=standby", "sslmode=nonsense", "port=x", "statement_timeout=never", "sslmode=verify-full"],
)
async def test_a_failed_connection_makes_no_dead_letter(
    server: postgres.Postgres, connection: Any, tmp_path: Path, setting: str
) -> None:
    fake = FakeClient(FakeCache()).as_client()
    store = PostgresStore(f"{server.dsn}&{setting}")
    users = WriteBehind(fake, store, queue=tmp_path / "queue.db", attempts_max=1)
    await users.set("k", b"v")
    with pytest.raises(StoreFailed, match="1 writes are not in the database"):
        await users.close(timeout=0.5)
    assert users.status.dead == 0
    await store.close()
    store = PostgresStore(server.dsn.replace("postgresql:", "postgresql+asyncpg:"))
    await WriteBehind(fake, store, queue=tmp_path / "queue.db").close()
    assert await store.load(["k"]) == {"k": b"v"}
    await store.close()


async def test_an_untrusted_certificate_is_no_fault_of_a_row(monkeypatch: pytest.MonkeyPatch) -> None:
    async def connect(*arguments: Any, **options: Any) -> None:
        raise ssl.SSLCertVerificationError("certificate verify failed")  # This is a ValueError too.

    monkeypatch.setattr(asyncpg, "connect", connect)
    with pytest.raises(StoreFailed, match="certificate verify failed"):
        await PostgresStore("postgresql://").save([put("k", b"v", 1)])


async def test_names_may_be_keywords_and_have_capitals(server: postgres.Postgres, connection: Any) -> None:
    await connection.execute(
        """CREATE TABLE "Order" ("user" text PRIMARY KEY, "Value" bytea, "Version" bigint);
        INSERT INTO "Order" VALUES ('k', 'from before the versions', NULL);
        CREATE TABLE narrow (key text PRIMARY KEY, value bytea, version integer)"""
    )
    for table in ("Order", "Made"):
        store = PostgresStore(server.dsn, table=table, key_column="USER")
        await stores.check_versions(store)
        await store.close()
    assert await connection.fetchval("SELECT count(*) FROM made") == await connection.fetchval(
        'SELECT count(*) FROM "Order"'
    )
    store = PostgresStore(server.dsn, table="narrow")
    with pytest.raises(Misuse, match="needs a column version of int8"):
        await store.save([put("k", b"v", 1 << 50)])
    await store.close()
    for database, table in ((server.dsn, "t" * 64), ("mysql://host/name", "t"), (None, "t")):
        with pytest.raises(Misuse):
            PostgresStore(database, table=table)


@pytest.mark.usefixtures("connection")
async def test_a_store_works_in_the_next_loop_after_a_fork_and_at_exit(
    server: postgres.Postgres, cluster: LocalCluster, tmp_path: Path
) -> None:
    write_cluster_files(cluster, tmp_path)
    text = f"""
        import warnings
        warnings.filterwarnings("ignore", "unclosed (transport|<socket)")  # A closed loop cannot close its sockets.
        store = PostgresStore({server.dsn!r})

        async def job():
            await asyncio.gather(store.save([Change("loop", b"1", False, 1)]), *(store.load(["k"]) for _ in range(3)))

        for _ in range(2):
            asyncio.run(job())
        client = connect()
        users = SyncWriteBehind(client, store, queue="queue.db", delay=600)
        atexit.register(users.close_store)
        atexit.register(lambda: say(sorted(client._run(store.load(["loop", "parent", "child", "later"])))))
        atexit.register(users.close)
        users.set("parent", b"1")
        users.flush()
        if not (child := os.fork()):
            users.set("child", b"1")
            sys.exit()
        os.waitpid(child, 0)
        users.set("later", b"1")
    """
    said = await asyncio.to_thread(run_program, tmp_path, text)
    assert said == [["child", "loop", "parent"], ["child", "later", "loop", "parent"]]


@pytest.mark.parametrize("columns", stores.REQUIRED_COLUMNS)
async def test_rows_with_not_null_columns_can_be_changed(store: PostgresStore, connection: Any, columns: str) -> None:
    await connection.execute(
        f"CREATE TABLE entries (key text PRIMARY KEY, city text NOT NULL, {columns});"
        "INSERT INTO entries (key, city, value) VALUES ('ada', 'London', '1'), ('bob', 'Bern', '1')"
    )
    await stores.check_required_columns(store, columns)


async def test_concurrent_saves_into_a_not_null_column_keep_the_newest(store: PostgresStore, connection: Any) -> None:
    await connection.execute("CREATE TABLE entries (key text PRIMARY KEY, value text NOT NULL, version bigint)")
    keys = [f"k{i}" for i in range(100)]
    await asyncio.gather(*(store.save([put(key, b"%d" % turn, turn) for key in keys]) for turn in range(30)))
    assert await store.load(keys) == dict.fromkeys(keys, b"29")


@pytest.mark.usefixtures("connection")
async def test_a_dsn_may_have_the_options_of_libpq(server: postgres.Postgres) -> None:
    store = PostgresStore(
        f"{server.dsn}&connect_timeout=10&keepalives=1&keepalives_idle=30&fallback_application_name=a"
    )
    await stores.check_values(store)
    await store.close()


async def test_saves_work_when_the_database_is_writable_again(store: PostgresStore, connection: Any) -> None:
    await connection.execute("CREATE TABLE entries (key text PRIMARY KEY, value bytea)")
    await connection.execute("ALTER DATABASE postgres SET default_transaction_read_only = on")
    try:
        await asyncio.gather(*(store.load(["k"]) for _ in range(5)))
        with pytest.raises(StoreFailed, match="read-only"):
            await store.save([put("k", b"first", 1)])
    finally:
        await connection.execute("ALTER DATABASE postgres RESET default_transaction_read_only")
    await asyncio.gather(*(store.save([put(key, b"second", 2)]) for key in "klmno"))
    assert await store.load(["k"]) == {"k": b"second"}


async def test_callers_share_one_attempt_to_reach_a_silent_server() -> None:
    accepted = []
    silent = await asyncio.start_server(lambda _, writer: accepted.append(writer), "127.0.0.1", 0)
    store = PostgresStore(f"postgresql://app@127.0.0.1:{silent.sockets[0].getsockname()[1]}/app", timeout=1)
    for attempts_count in (1, 2):
        errors = await asyncio.gather(*(store.load(["k"]) for _ in range(12)), return_exceptions=True)
        assert {type(error) for error in errors} == {StoreFailed}
        assert len(accepted) == attempts_count
    await store.close()
    for each in (*accepted, silent):
        each.close()


async def test_the_first_write_may_have_a_binary_key(store: PostgresStore, connection: Any, tmp_path: Path) -> None:
    await connection.execute("CREATE TABLE entries (key bytea PRIMARY KEY, value bytea)")
    async with WriteBehind(FakeClient(FakeCache()), store, queue=tmp_path / "queue") as files:
        await files.set(b"\xff\0", b"a file")
    assert await store.load([b"\xff\0"]) == {b"\xff\0": b"a file"}


async def test_a_dsn_may_have_the_option_ssl(server: postgres.Postgres, connection: Any) -> None:
    store = PostgresStore(f"{server.dsn}&ssl=prefer")
    assert await store.load(["k"]) == {}
    await store.close()
