"""Keeps the copies of a running backup on disk, because any of them may have to be replaced before the end.

The files have no names, so nothing stays behind if the process dies.
"""

import sqlite3
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import IO, Final

import msgspec

from quorumcache.core.model import Entry
from quorumcache.errors import DiskFailed

_SPOOL_DECODER: Final = msgspec.msgpack.Decoder(list[Entry])
_ROWS_AT_ONCE: Final = 1024


@contextmanager
def temporary_database(schema: str) -> Iterator[sqlite3.Connection]:
    """Yield a database that takes 2 MiB of memory. The rest is in SQLite's temporary directory. Raises DiskFailed."""
    try:
        with closing(sqlite3.connect("", isolation_level=None)) as database:
            database.executescript(f"PRAGMA journal_mode = OFF; PRAGMA cache_size = -2048; {schema} BEGIN;")
            yield database
    except sqlite3.OperationalError as problem:
        raise DiskFailed(f"a temporary file failed: {problem}. Name a directory with room in TMPDIR") from None


class Spool:
    """The latest copy of each key, and the keys that have to be read again. `open_spool` returns one.

    A copy is *unchecked* as long as the spool may lack its pages.
    """

    def __init__(self, file: IO[bytes], index: sqlite3.Connection) -> None:
        self._file = file
        self._index = index
        self._end = 0
        #: The file may grow to this size before the room of replaced copies is used again.
        self._end_max = 0

    def put(self, slot: bytes, entries: list[Entry], *, is_unchecked: bool = False, is_held: bool = False) -> None:
        """Replace the copy of a key, which has no entries if it is missing. With `is_held`, wait for `release`."""
        data = msgspec.msgpack.encode(entries) if entries else b""
        if self._end + len(data) > self._end_max:
            self.compact()
        self._file.seek(self._end)
        self._file.write(data)
        row = (slot, self._end, len(data), is_unchecked)
        self._index.execute(f"REPLACE INTO {'held' if is_held else 'copies'} VALUES (?, ?, ?, ?)", row)
        self._end += len(data)

    def compact(self) -> None:
        """Give up the room of the copies that were replaced or forgotten."""
        copies_bytes, held_bytes = self._index.execute(_SIZES).fetchone()
        self._end_max = 2 * copies_bytes
        if copies_bytes + held_bytes == self._end:
            return
        self._end = 0
        self._index.execute(_PLACES)
        for table, slot, at, size in self._index.execute("SELECT * FROM places ORDER BY rowid"):
            if at != self._end:
                self._file.seek(at)
                data = self._file.read(size)
                self._file.seek(self._end)
                self._file.write(data)
                self._index.execute(f"UPDATE {table} SET at = ? WHERE slot = ?", (self._end, slot))
            self._end += size
        self._index.execute("DELETE FROM places")
        self._file.truncate(self._end)

    def release(self) -> None:
        """Let the held copies replace the older ones."""
        self._index.execute("REPLACE INTO copies SELECT * FROM held")
        self._index.execute("DELETE FROM held")

    def discard_held(self) -> None:
        """Forget the held copies."""
        self._index.execute("DELETE FROM held")

    def clear(self, namespace: str) -> None:
        """Forget all copies of a namespace, and all held copies and changes."""
        self._index.execute("DELETE FROM copies WHERE slot >= ? AND slot < ?", slot_bounds(namespace))
        self._index.execute("DELETE FROM changed")
        self.discard_held()

    def has(self, slot: bytes) -> bool:
        """Return whether the key exists."""
        return bool(self._index.execute("SELECT 1 FROM copies WHERE slot = ? AND size", (slot,)).fetchone())

    def get(self, slot: bytes) -> list[Entry]:
        """Return the entries of a key, or none."""
        row = self._index.execute("SELECT at, size FROM copies WHERE slot = ? AND size", (slot,)).fetchone()
        if row is None:
            return []
        self._file.seek(row[0])
        return _SPOOL_DECODER.decode(self._file.read(row[1]))

    def slots(self, namespace: str, *, unchecked: bool = False) -> Iterator[bytes]:
        """Yield the slots of a namespace's keys in order, or only the unchecked ones. Copies may change meanwhile."""
        after, end = slot_bounds(namespace)
        query = _UNCHECKED if unchecked else _EXISTING
        while rows := self._index.execute(query, (after, end, _ROWS_AT_ONCE)).fetchall():
            yield from (slot for (slot,) in rows)
            after = rows[-1][0]

    def note_checked(self, slot: bytes) -> None:
        """Note that the spool has all pages of a key that it can get."""
        self._index.execute("UPDATE copies SET is_unchecked = 0 WHERE slot = ?", (slot,))

    def note_changed(self, slots: Iterable[bytes]) -> None:
        """Note keys that have to be read again."""
        self._index.executemany("INSERT OR IGNORE INTO changed VALUES (?)", ((slot,) for slot in slots))

    def take_changed(self, count: int) -> list[bytes]:
        """Return and forget up to `count` of the keys that have to be read again."""
        rows = self._index.execute("SELECT slot FROM changed LIMIT ?", (count,)).fetchall()
        self._index.executemany("DELETE FROM changed WHERE slot = ?", rows)
        return [slot for (slot,) in rows]


_SPOOL_SCHEMA: Final = """
    CREATE TABLE copies (slot BLOB PRIMARY KEY, at INTEGER, size INTEGER, is_unchecked INTEGER) WITHOUT ROWID;
    CREATE INDEX unchecked ON copies (slot) WHERE is_unchecked;
    CREATE TABLE held (slot BLOB PRIMARY KEY, at INTEGER, size INTEGER, is_unchecked INTEGER) WITHOUT ROWID;
    CREATE TABLE changed (slot BLOB PRIMARY KEY) WITHOUT ROWID;
    CREATE TABLE places (source TEXT, slot BLOB, at INTEGER, size INTEGER);
"""
_SIZES: Final = "SELECT (SELECT coalesce(sum(size), 0) FROM copies), (SELECT coalesce(sum(size), 0) FROM held)"
_PLACES: Final = """
    INSERT INTO places SELECT 'copies', slot, at, size FROM copies WHERE size
    UNION ALL SELECT 'held', slot, at, size FROM held WHERE size ORDER BY at
"""
_EXISTING: Final = "SELECT slot FROM copies WHERE slot > ? AND slot < ? AND size ORDER BY slot LIMIT ?"
_UNCHECKED: Final = (
    "SELECT slot FROM copies INDEXED BY unchecked WHERE slot > ? AND slot < ? AND is_unchecked ORDER BY slot LIMIT ?"
)


def slot_bounds(namespace: str) -> tuple[bytes, bytes]:
    """Return a value below all slots of a namespace, and one above. A key's length never begins with the byte 255."""
    prefix = bytes((len(namespace.encode()),)) + namespace.encode()
    return prefix, prefix + b"\xff"


@contextmanager
def open_spool(directory: Path | None) -> Iterator[Spool]:
    """Yield an empty spool whose values are in `directory`."""
    with tempfile.TemporaryFile(dir=directory) as file, temporary_database(_SPOOL_SCHEMA) as index:
        yield Spool(file, index)
