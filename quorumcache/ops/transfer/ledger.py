"""Remembers the keys that an import with --follow has left in the cluster, in a temporary file."""

import sqlite3
from collections.abc import Iterator
from typing import Final

from quorumcache.ops.transfer.fingerprints import MISSING, Fingerprint

_ROWS_PER_READ: Final = 1000


class Ledger:
    """Maps a key and the number of its database at the source to a fingerprint. Methods raise sqlite3.Error."""

    def __init__(self) -> None:
        self._file = sqlite3.connect("", isolation_level=None)  # SQLite deletes this file, also after a crash.
        self._file.executescript("""
            PRAGMA journal_mode = OFF;
            CREATE TABLE keys (database, key, kind, expires_ms, lasting, expiring, PRIMARY KEY (database, key))
                WITHOUT ROWID;
            CREATE INDEX streams ON keys (database, key) WHERE kind = 'stream';
        """)
        self.databases: set[int] = set()

    def close(self) -> None:
        self._file.close()

    def get(self, database: int, key: bytes) -> Fingerprint | None:
        """Return the key's fingerprint, or None if the import has not written the key or has deleted it."""
        row = self._file.execute("SELECT * FROM keys WHERE database = ? AND key = ?", (database, key)).fetchone()
        return row and Fingerprint(row[2], row[3], int(row[4]), int(row[5]))

    def put(self, database: int, key: bytes, fingerprint: Fingerprint) -> None:
        if fingerprint == MISSING:
            self._file.execute("DELETE FROM keys WHERE database = ? AND key = ?", (database, key))
            return
        kind, expires_ms, lasting, expiring = fingerprint
        row = (database, key, kind, expires_ms, str(lasting), str(expiring))
        self._file.execute("REPLACE INTO keys VALUES (?, ?, ?, ?, ?, ?)", row)
        self.databases.add(database)

    def keys(self, database: int, *, only_streams: bool = False) -> Iterator[list[bytes]]:
        """Yield the keys of a database in batches. The caller may change the ledger between two batches."""
        source = "keys INDEXED BY streams WHERE kind = 'stream' AND" if only_streams else "keys WHERE"
        query = f"SELECT key FROM {source} database = ? AND key > ? ORDER BY key LIMIT {_ROWS_PER_READ}"
        last = b""
        while batch := [key for (key,) in self._file.execute(query, (database, last))]:
            yield batch
            last = batch[-1]
