"""Copies a node's live rows into a new database file, so that the values of dropped namespaces leave its disk.

No setting of `secure_delete` clears the copies that SQLite leaves when it moves rows between pages.
"""

import contextlib
import logging
import os
import sqlite3
import time
from pathlib import Path
from typing import Final

from quorumcache.files.disk import sync
from quorumcache.storage.connection import connect, create_private
from quorumcache.storage.room import free_and_reserve

#: The copy lies in the data directory, because a container's temporary directory may be memory.
COPY_NAME: Final = "entries.rewritten"
_PROGRESS_S: Final = 2.0
#: SQLite reports back after so many of its instructions.
_STEPS: Final = 20_000

_log = logging.getLogger("quorumcache.storage")


def write_copy(database: sqlite3.Connection, copy: Path, epoch: int) -> None:
    """Write a durable `copy` of `database`, whose `user_version` is `epoch`. Raises OSError and sqlite3.Error."""
    page_bytes, pages, free_pages = (
        database.execute(f"PRAGMA {name}").fetchall()[0][0] for name in ("page_size", "page_count", "freelist_count")
    )
    used_bytes = (pages - free_pages) * page_bytes
    free, reserve = free_and_reserve(copy.parent)
    if free < used_bytes + reserve:
        raise OSError(f"its disk needs {(used_bytes + reserve - free >> 20) + 1} MiB more room")
    _log.info("rewriting %d MiB of entries, to erase the values of dropped namespaces", used_bytes >> 20)
    create_private(copy)
    due_s = time.monotonic() + _PROGRESS_S

    def show_progress() -> int:
        nonlocal due_s
        if time.monotonic() >= due_s:
            due_s = time.monotonic() + _PROGRESS_S
            _log.info("rewriting the database: %d of about %d MiB", copy.stat().st_size >> 20, used_bytes >> 20)
        return 0

    database.set_progress_handler(show_progress, _STEPS)
    try:
        database.execute("VACUUM INTO ?", (os.path.abspath(copy),))
    finally:
        database.set_progress_handler(None, 0)
    with contextlib.closing(connect(copy)) as copied:
        copied.execute("PRAGMA journal_mode = OFF").fetchall()
        copied.execute(f"PRAGMA user_version = {epoch}")
    with copy.open("r+b") as file:
        sync(file.fileno())
