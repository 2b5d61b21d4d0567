"""A table of an SQLite database as a store."""

from __future__ import annotations

import asyncio
import os
import sqlite3
from collections.abc import Callable, Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final, TypeVar

from quorumcache.client.database.store import Change, Store, checked_name, key_text, latest
from quorumcache.client.values.keys import Key, key_bytes
from quorumcache.client.values.serializers import Serializer, serializer_of
from quorumcache.errors import ChangesFailed, InvalidValue, Misuse, StoreFailed
from quorumcache.storage.database import connect

T = TypeVar("T")

BUSY_S: Final = 5.0

#: The database will never take these changes. The codes: https://www.sqlite.org/rescode.html
_REFUSED_CODES: Final = (sqlite3.SQLITE_CONSTRAINT, sqlite3.SQLITE_MISMATCH, sqlite3.SQLITE_TOOBIG)
#: A fault of the table or a trigger. It may concern all rows, or only some.
_TABLE_FAULT_CODES: Final = (sqlite3.SQLITE_ERROR, sqlite3.SQLITE_INTERNAL, sqlite3.SQLITE_AUTH, sqlite3.SQLITE_RANGE)
# All other codes mean that the database takes no changes at the moment, for example because it is locked or full.


class SqliteStore(Store):
    """Keys and values in a table of an SQLite file.

    `table`, `key_column`, `value_column`, `version_column`: their names. A missing table is created, with a key of
    TEXT, a value of BLOB and a version of INTEGER. A table of your own may have keys and values of TEXT or BLOB.
    With a version column, an older write never replaces a newer one, and a deleted key leaves a row without a value,
    which `purge` removes. Without a version column, the last write stays.
    `serializer`: the client's.
    """

    def __init__(
        self,
        path: str | os.PathLike[str],
        *,
        table: str = "entries",
        key_column: str = "key",
        value_column: str = "value",
        version_column: str = "version",
        serializer: str | Serializer = "bytes",
    ) -> None:
        """Open nothing yet. Raises Misuse for an invalid name."""
        self._path = os.fspath(path)
        self._table = checked_name(table, "a table called")
        self._key = checked_name(key_column, "a key column called")
        self._value = checked_name(value_column, "a value column called")
        self._version = checked_name(version_column, "a version column called")
        self._serializer = serializer_of(serializer)
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="quorumcache sqlite store")
        self._connection: sqlite3.Connection | None = None
        self._is_closed = False
        # Known after the first look at the table.
        self._keys_are_text = self._values_are_text = self._is_versioned = False

    async def load(self, keys: Sequence[Key]) -> Mapping[Key, Any]:
        """See `Store.load`. Raises InvalidKey, InvalidValue for values of another serializer, StoreFailed."""
        found = await self._run(lambda: self._load(list(keys)))
        loads = self._serializer.loads
        return {key: loads(data) for key, data in found.items()}

    async def save(self, changes: Sequence[Change]) -> Collection[Key]:
        """See `Store.save`: one transaction. Raises InvalidKey, InvalidValue, StoreFailed, ChangesFailed."""
        rows = [(change, None if change.deleted else self._serializer.dumps(change.value)) for change in changes]
        return await self._run(lambda: self._save(rows), is_save=True)

    def check(self, change: Change) -> None:
        """See `Store.check`."""
        if not change.deleted:
            self._serializer.dumps(change.value)
        if self._connection is None or self._keys_are_text:
            key_text(change.key)

    async def purge(self, before_us: int) -> int:
        """Remove the rows of keys that were deleted before that time, in microseconds since 1970. Return how many.

        An older write that has not reached the database yet can bring its key back."""
        return await self._run(lambda: self._purge(before_us))

    async def close(self) -> None:
        """Close the file."""
        if not self._is_closed:
            self._is_closed = True
            await asyncio.get_running_loop().run_in_executor(self._thread, self._close)
            self._thread.shutdown(wait=False)

    # --- in the thread ---

    def _open(self) -> sqlite3.Connection:
        if self._connection is not None:
            return self._connection
        connection = connect(self._path, timeout=BUSY_S, check_same_thread=False)
        try:
            connection.execute("PRAGMA journal_mode=WAL")
            # Sync each commit, because write-behind drops its copy of a saved write. Some builds of SQLite sync less
            # often by default.
            connection.execute("PRAGMA synchronous=FULL")
            connection.execute(
                f"CREATE TABLE IF NOT EXISTS {self._table} ({self._key} TEXT PRIMARY KEY, {self._value} BLOB, "
                f"{self._version} INTEGER NOT NULL)"
            )
            schema, _, table = self._table.rpartition(".")
            where = f"{schema}." if schema else ""
            columns = {row[1]: str(row[2]).upper() for row in connection.execute(f"PRAGMA {where}table_info({table})")}
            for column in (self._key, self._value):
                if column not in columns:
                    raise Misuse(
                        f"the table {self._table} in {self._path} has no column {column}: {', '.join(columns)}"
                    )
        except BaseException:
            connection.close()
            raise
        self._keys_are_text = columns[self._key] != "BLOB"
        self._values_are_text = columns[self._value] in ("TEXT", "JSON")
        self._is_versioned = self._version in columns
        self._connection = connection
        return connection

    def _stored(self, key: Key) -> str | bytes:
        return key_text(key) if self._keys_are_text else key_bytes(key)

    def _load(self, keys: list[Key]) -> dict[Key, bytes]:
        connection = self._open()
        query = f"SELECT {self._value} FROM {self._table} WHERE {self._key} = ? AND {self._value} IS NOT NULL"
        found = {}
        for key in keys:
            for (value,) in connection.execute(query, (self._stored(key),)):
                if not isinstance(value, (str, bytes)):
                    raise InvalidValue(f"the row of {key!r} in {self._table} holds a {type(value).__name__}, not bytes")
                found[key] = value.encode() if isinstance(value, str) else value
        return found

    def _save(self, rows: list[tuple[Change, bytes | None]]) -> list[Key]:
        connection = self._open()
        last = latest(change for change, _ in rows)
        data = {key_bytes(change.key): value for change, value in rows}
        overtaken: list[Key] = []
        connection.execute("BEGIN IMMEDIATE")
        try:
            for name, change in last.items():
                stored, held = self._stored(change.key), data[name]
                written = held.decode() if held is not None and self._values_are_text else held
                if change.deleted and not self._is_versioned:
                    connection.execute(f"DELETE FROM {self._table} WHERE {self._key} = ?", (stored,))
                elif not self._put(connection, stored, written, change.version):
                    overtaken.append(change.key)
            connection.execute("COMMIT")
        except BaseException:
            if connection.in_transaction:
                connection.execute("ROLLBACK")
            raise
        return overtaken

    def _put(self, connection: sqlite3.Connection, key: str | bytes, value: str | bytes | None, version: int) -> bool:
        """Update the key's row, or insert one. Return whether the row has this value: it may have a newer one."""
        row: dict[str, Any] = {self._value: value, self._key: key}
        is_older = ""
        if self._is_versioned:
            row[self._version] = version
            is_older = f"AND {self._version} <= :{self._version}"
        columns = [name for name in row if name != self._key]
        # In two steps: INSERT ... ON CONFLICT DO UPDATE needs SQLite 3.24.
        is_key = f"WHERE {self._key} = :{self._key}"
        changes = ", ".join(f"{name} = :{name}" for name in columns)
        if connection.execute(f"UPDATE {self._table} SET {changes} {is_key} {is_older}", row).rowcount:
            return True
        return bool(
            connection.execute(
                f"INSERT INTO {self._table} ({', '.join(row)}) SELECT {', '.join(f':{name}' for name in row)} "
                f"WHERE NOT EXISTS (SELECT 1 FROM {self._table} {is_key})",
                row,
            ).rowcount
        )

    def _purge(self, before_us: int) -> int:
        connection = self._open()
        if not self._is_versioned:
            return 0
        return connection.execute(
            f"DELETE FROM {self._table} WHERE {self._value} IS NULL AND {self._version} < ?", (before_us,)
        ).rowcount

    def _close(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    async def _run(self, work: Callable[[], T], *, is_save: bool = False) -> T:
        if self._is_closed:
            raise Misuse("this store is closed")

        def guarded() -> T:
            try:
                return work()
            except UnicodeDecodeError as fault:
                raise InvalidValue(f"a value that a column of text cannot hold: {fault}") from None
            except sqlite3.Error as fault:
                code = getattr(fault, "sqlite_errorcode", None)
                # Python itself refuses some values, without a code.
                if code is None or code & 0xFF in _REFUSED_CODES:
                    raise InvalidValue(f"the database {self._path} refuses it: {fault}") from fault
                if code & 0xFF in _TABLE_FAULT_CODES and is_save:
                    raise ChangesFailed(f"the database {self._path} fails to save it: {fault}") from fault
                raise StoreFailed(f"the database {self._path} cannot be used: {fault}") from fault

        return await asyncio.get_running_loop().run_in_executor(self._thread, guarded)
