"""The SQLite store: the checks for every store, existing tables, and files that are no databases."""

import sqlite3
from collections.abc import AsyncIterator
from contextlib import closing
from pathlib import Path

import pytest

from quorumcache.client.backing import SqliteStore, WriteBehind, WriteThrough
from quorumcache.errors import ChangesFailed, InvalidKey, InvalidValue, Misuse, StoreFailed
from tests.client.backing.fake_client import FakeCache, FakeClient
from tests.support import stores
from tests.support.stores import gone, put


@pytest.fixture
async def store(tmp_path: Path) -> AsyncIterator[SqliteStore]:
    store = SqliteStore(tmp_path / "app.db")
    yield store
    await store.close()


@pytest.mark.parametrize(
    "check", [stores.check_values, stores.check_order, stores.check_versions, stores.check_refusals]
)
async def test_the_store_passes_the_common_checks(store: SqliteStore, check: object) -> None:
    await check(store)  # type: ignore[operator]


async def test_saved_values_survive_reopening(store: SqliteStore, tmp_path: Path) -> None:
    await store.save([put("k", b"v", 1)])
    await store.close()
    with pytest.raises(Misuse, match="closed"):
        await store.load(["k"])
    other = SqliteStore(tmp_path / "app.db")
    assert await other.load(["k"]) == {"k": b"v"}
    await other.close()


async def test_purging_removes_rows_of_deleted_keys_only(store: SqliteStore) -> None:
    await store.save([put("a", b"1", 1), gone("b", 2), gone("c", 9)])
    assert await store.purge(5) == 1
    assert await store.load(["a"]) == {"a": b"1"}
    assert list(await store.save([put("b", b"x", 1), put("c", b"x", 1)])) == ["c"]


async def test_a_users_table_without_versions_keeps_the_last_saved_value(tmp_path: Path) -> None:
    path = tmp_path / "own.db"
    with sqlite3.connect(path) as connection:
        connection.execute("CREATE TABLE people (id BLOB PRIMARY KEY, doc TEXT NOT NULL CHECK (length(doc) < 20))")
        connection.execute("INSERT INTO people VALUES (x'ff', '{\"name\":\"Ada\"}')")
    connection.close()
    store = SqliteStore(path, table="people", key_column="id", value_column="doc", serializer="json")
    assert await store.load([b"\xff"]) == {b"\xff": {"name": "Ada"}}
    assert not await store.save([put(b"\xff", [1], 5), put("k", "x", 1)])
    assert not await store.save([put(b"\xff", [2], 4), gone("k", 0)])
    assert await store.load([b"\xff", "k"]) == {b"\xff": [2]}
    with pytest.raises(InvalidValue, match="refuses it: CHECK constraint failed"):
        await store.save([put("ok", 1, 1), put("k", "x" * 30, 1)])
    assert await store.load(["ok"]) == {}
    assert await store.purge(1 << 60) == 0
    await store.close()
    with sqlite3.connect(path) as connection:
        assert connection.execute("SELECT typeof(id), typeof(doc) FROM people").fetchall() == [("blob", "text")]
    connection.close()


async def test_an_error_of_a_trigger_fails_only_saves_with_its_row(tmp_path: Path) -> None:
    path = tmp_path / "own.db"
    with sqlite3.connect(path) as connection:
        connection.execute("CREATE TABLE entries (key TEXT PRIMARY KEY COLLATE NOCASE, value BLOB, version INTEGER)")
        for name, act in (
            ("bad", "SELECT RAISE(ABORT, 'not this one')"),
            ("odd", "SELECT abs(-9223372036854775807 - 1)"),
        ):
            connection.execute(
                f"CREATE TRIGGER {name} BEFORE INSERT ON entries WHEN new.key = '{name}' BEGIN {act}; END"
            )
    connection.close()
    store = SqliteStore(path)
    with pytest.raises(InvalidValue, match="refuses it: not this one"):
        await store.save([put("fine", b"1", 1), put("bad", b"1", 1)])
    with pytest.raises(ChangesFailed, match=r"fails to save it: integer overflow"):
        await store.save([put("fine", b"1", 1), put("odd", b"1", 1)])
    assert not await store.save([put("Fine", b"1", 1)])
    assert await store.load(["fine", "FINE", "bad"]) == {"fine": b"1", "FINE": b"1"}, (
        "the table must treat these keys as one row"
    )
    assert list(await store.save([put("fine", b"0", 0)])) == ["fine"]
    await store.close()


async def test_an_invalid_table_or_database_gives_a_clear_error(tmp_path: Path) -> None:
    with pytest.raises(Misuse, match="ASCII letters"):
        SqliteStore(tmp_path / "x.db", table="entries; DROP TABLE x")
    (tmp_path / "text.db").write_text("no database at all, but long enough to be looked at" * 100)
    store = SqliteStore(tmp_path / "text.db")
    with pytest.raises(StoreFailed, match="not a database"):
        await store.load(["k"])
    await store.close()
    store = SqliteStore(tmp_path / "no" / "such" / "directory.db")
    with pytest.raises(StoreFailed, match="unable to open"):
        await store.save([put("k", b"v", 1)])
    await store.close()
    with sqlite3.connect(tmp_path / "other.db") as connection:
        connection.execute("CREATE TABLE entries (id TEXT)")
    connection.close()
    store = SqliteStore(tmp_path / "other.db")
    with pytest.raises(Misuse, match="no column key: id"):
        await store.load(["k"])
    await store.close()


async def test_a_save_fails_while_the_database_is_locked_and_succeeds_afterwards(
    store: SqliteStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("quorumcache.client.backing.sqlite.BUSY_S", 0.05)
    await store.save([put("k", b"1", 1)])
    other = sqlite3.connect(tmp_path / "app.db", isolation_level=None)
    other.execute("BEGIN IMMEDIATE")
    with pytest.raises(StoreFailed, match="locked"):
        await store.save([put("k", b"2", 2)])
    other.execute("ROLLBACK")
    other.close()
    await store.save([put("k", b"2", 2)])
    assert await store.load(["k"]) == {"k": b"2"}


async def test_a_value_of_another_kind_is_a_clear_error(store: SqliteStore, tmp_path: Path) -> None:
    await store.save([put("k", b"1", 1)])
    with sqlite3.connect(tmp_path / "app.db") as connection:
        connection.execute("INSERT INTO entries VALUES ('n', 7, 1)")
    connection.close()
    with pytest.raises(InvalidValue, match="holds a int"):
        await store.load(["n"])
    with pytest.raises(InvalidKey):
        await store.load([b"\xff"])


async def test_the_log_stays_short_without_the_checkpoints_of_sqlite(store: SqliteStore, tmp_path: Path) -> None:
    for version in range(1, 13):
        await store.save([put("k", bytes([version]) * (1 << 20), version)])
    assert (tmp_path / "app.db-wal").stat().st_size < 7 << 20
    assert await store.load(["k"]) == {"k": bytes([12]) * (1 << 20)}


async def test_names_may_be_keywords_and_have_another_letter_case(tmp_path: Path) -> None:
    connection = sqlite3.connect(tmp_path / "app.db")
    connection.executescript(
        """CREATE TABLE "order" ("Group" TEXT PRIMARY KEY, "null" BLOB, Version INTEGER);
        INSERT INTO "order" VALUES ('k', 'from before the versions', NULL)"""
    )
    connection.close()
    store = SqliteStore(tmp_path / "app.db", table="order", key_column="group", value_column="NULL")
    await stores.check_versions(store)
    await store.close()


@pytest.mark.parametrize(
    "names",
    [{"key_column": "a.b"}, {"table": "a.b.c"}, {"table": None}, {"value_column": "KEY"}, {"version_column": ""}],
)
def test_a_name_that_cannot_work_is_refused_at_once(tmp_path: Path, names: dict[str, str]) -> None:
    with pytest.raises(Misuse):
        SqliteStore(tmp_path / "app.db", **names)


@pytest.mark.parametrize("columns", stores.REQUIRED_COLUMNS)
async def test_rows_with_not_null_columns_can_be_changed(store: SqliteStore, tmp_path: Path, columns: str) -> None:
    connection = sqlite3.connect(tmp_path / "app.db")
    connection.executescript(
        f"CREATE TABLE entries (key text PRIMARY KEY, city text NOT NULL, {columns});"
        "INSERT INTO entries (key, city, value) VALUES ('ada', 'London', '1'), ('bob', 'Bern', '1')"
    )
    connection.close()
    await stores.check_required_columns(store, columns)


@pytest.mark.parametrize("kind", ["JSON", "JSONB", "STRING"])
async def test_text_that_looks_like_a_number_comes_back_unchanged(
    store: SqliteStore, tmp_path: Path, kind: str
) -> None:
    connection = sqlite3.connect(tmp_path / "app.db")
    connection.executescript(
        f"CREATE TABLE entries (key TEXT, value {kind}); INSERT INTO entries VALUES ('own', '2.5')"
    )
    connection.close()
    texts = ["7", "1.0", "0.1", "-0.0", "007", " 7 ", "+7", "1e+18", "1e999", "5.", ".5", "7\0", str(2**63 + 1), "[1]"]
    await store.save([put(repr(text), text.encode(), 1) for text in texts])
    assert await store.load(["own", *map(repr, texts)]) == {"own": b"2.5"} | {repr(x): x.encode() for x in texts}


def query(folder: Path, statement: str) -> list[tuple]:
    with closing(sqlite3.connect(folder / "app.db", isolation_level=None)) as database:
        return database.execute(statement).fetchall()


@pytest.mark.parametrize(
    ("kind", "value", "literal"),
    [
        ("varchar(200)", b"paid", "'paid'"),
        ("CLOB", b"007", "'007'"),
        ("bigint", b"7", "7"),
        ("double", b"7.0", "7"),
        ("date", b"2027-01-03", "'2027-01-03'"),
        ("varbinary(9)", b"a", "x'61'"),
        ("", b"a", "x'61'"),
    ],
)
async def test_queries_find_a_value_and_each_value_comes_back(store, tmp_path, kind, value, literal) -> None:
    query(tmp_path, f"CREATE TABLE entries (key varchar(40) PRIMARY KEY, value {kind})")
    query(tmp_path, "INSERT INTO entries VALUES ('saved as a blob', x'6f6c64')")
    await store.save([put("k", value, 1)])
    assert query(tmp_path, f"SELECT key FROM entries WHERE value = {literal}") == [("k",)]
    assert await store.load(["saved as a blob"]) == {"saved as a blob": b"old"}
    for data in (b"\xff", b"a\0b", b"7", b"07", b" 7", b"1.0", b"-0.0", b"1e3", b"0.1", b"9" * 30, b""):
        await store.save([put("k", data, 2)])
        assert await store.load(["k"]) == {"k": data}


async def test_the_first_write_may_have_a_binary_key(store, tmp_path) -> None:
    query(tmp_path, "CREATE TABLE entries (key BLOB PRIMARY KEY, value BLOB)")
    async with WriteThrough(FakeClient(FakeCache()), store) as files:
        await files.set(b"\xff\0", b"a file")
    assert query(tmp_path, "SELECT * FROM entries") == [(b"\xff\0", b"a file")]


async def test_a_first_binary_key_for_a_text_column_is_not_acknowledged(store, tmp_path) -> None:
    async with WriteBehind(FakeClient(FakeCache()), store, queue=tmp_path / "queue") as files:
        with pytest.raises(InvalidKey, match="cannot be kept as text"):
            await files.set(b"\xff", b"a file")
