"""Opens the SQLite files of nodes, write-behind queues and `SqliteStore`."""

import contextlib
import os
import sqlite3
import threading
from typing import Any, Final

from quorumcache.errors import Misuse

#: The first SQLite that can truncate its log.
VERSION_MIN: Final = (3, 8, 8)

_creating = threading.Lock()


def connect(path: str | os.PathLike[str], **options: Any) -> sqlite3.Connection:
    """Return a connection that begins no transactions by itself. `options` are those of `sqlite3.connect`.

    Raises sqlite3.Error, and Misuse if SQLite is too old.
    """
    if sqlite3.sqlite_version_info < VERSION_MIN:
        wanted = ".".join(map(str, VERSION_MIN))
        raise Misuse(
            f"this Python works with SQLite {sqlite3.sqlite_version}, and quorumcache needs {wanted} or later: update "
            "the system's SQLite library, or use a Python that brings a newer one"
        )
    database: sqlite3.Connection = sqlite3.connect(path, isolation_level=None, **options)
    # This matters only on macOS, where a plain sync leaves data in the drive's own memory.
    database.execute("PRAGMA fullfsync = ON")
    return database


def checkpoint(path: str | os.PathLike[str]) -> None:
    """Move the write-ahead log into the database file, while other connections go on writing. Raises sqlite3.Error.

    SQLite before 3.51.3 can corrupt the file if a commit resets the log just as a checkpoint begins
    (https://sqlite.org/wal.html#walresetbug). An open read transaction rules that out. If the reader uses the log, no
    commit can reset the log. If it does not, its lock keeps the checkpoint from moving anything.
    """
    with (
        contextlib.closing(connect(path, timeout=0.0)) as mover,
        contextlib.closing(connect(path, timeout=0.0)) as reader,
    ):
        mover.execute("PRAGMA synchronous = NORMAL")
        reader.execute("BEGIN")
        reader.execute("SELECT count(*) FROM sqlite_master").fetchall()
        mover.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchall()


def create_private(path: str | os.PathLike[str]) -> None:
    """Create an empty file that only its owner may read, unless there is a file. Raises OSError.

    A file that exists is not opened. If a process closes any descriptor of a file, POSIX drops all locks that the
    process has on that file, also those of its open SQLite connections.
    """
    with _creating:
        try:
            os.close(os.open(os.path.realpath(path), os.O_CREAT | os.O_EXCL, 0o600))
        except FileExistsError:
            pass  # An existing file keeps the mode that its owner chose.
