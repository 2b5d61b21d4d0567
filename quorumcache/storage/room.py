"""Measures how much more a node may write, so that its own entries never fill its disk completely.

Even a deletion needs room in the log. The log only shrinks after its pages were copied to the database file, which
needs room too. So a database on a completely full disk cannot free anything.
"""

import shutil
import sqlite3
import sys
from pathlib import Path
from typing import Final, NamedTuple

#: Entries leave this much of the disk to the log, or a quarter of a smaller disk.
RESERVE_BYTES: Final = 32 << 20


class DiskRoom(NamedTuple):
    """The use of a database's disk."""

    log_bytes: int
    #: Free space, less what the database file needs for the pages in the log.
    spare_bytes: int
    #: Space for further entries: free pages of the database, and the disk beyond the reserve.
    entries_bytes: int


def free_and_reserve(directory: Path) -> tuple[int, int]:
    """Return the free bytes of the disk of `directory`, and how many bytes have to stay free. Raises OSError."""
    total, _, free = shutil.disk_usage(directory)
    # Some network file systems report no size.
    return (free, min(RESERVE_BYTES, total // 4)) if total else (sys.maxsize, 0)


def room_of(database: sqlite3.Connection, path: Path) -> DiskRoom:
    """Return the room of `database`, whose file is `path`. Raises OSError and sqlite3.Error."""
    page_bytes, pages, free_pages = (
        database.execute(f"PRAGMA {name}").fetchall()[0][0] for name in ("page_size", "page_count", "freelist_count")
    )
    owed = max(0, pages * page_bytes - path.stat().st_size)
    log_bytes = Path(f"{path}-wal").stat().st_size
    free, reserve = free_and_reserve(path.parent)
    return DiskRoom(log_bytes, free - owed, free_pages * page_bytes + max(0, free - owed + log_bytes - reserve))
