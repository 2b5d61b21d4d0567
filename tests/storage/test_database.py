"""SQLite files are private and keep their locks, and an old version of SQLite is refused."""

from __future__ import annotations

import contextlib
import sqlite3
import stat
import subprocess
import sys
from pathlib import Path

import pytest

from quorumcache.errors import Misuse
from quorumcache.storage.database import connect, create_private

_WRITE = "import sqlite3, sys; sqlite3.connect(sys.argv[1], timeout=0).execute('BEGIN IMMEDIATE')"


def test_create_private_does_not_release_the_locks_on_an_existing_file(tmp_path: Path) -> None:
    """`create_private` must not open an existing file.

    A process that closes any descriptor of a file loses its POSIX locks.
    """
    path = tmp_path / "queue.db"
    create_private(path)
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    with contextlib.closing(connect(path)) as database:
        database.execute("PRAGMA locking_mode = EXCLUSIVE")
        database.execute("PRAGMA journal_mode = WAL").fetchall()
        database.execute("CREATE TABLE numbers (number INTEGER)")
        create_private(path)
        other = subprocess.run([sys.executable, "-c", _WRITE, str(path)], capture_output=True, text=True, check=False)
        assert "database is locked" in other.stderr


def test_an_old_sqlite_is_refused_with_what_to_do(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sqlite3, "sqlite_version_info", (3, 7, 17))
    monkeypatch.setattr(sqlite3, "sqlite_version", "3.7.17")
    with pytest.raises(Misuse, match=r"works with SQLite 3\.7\.17, and quorumcache needs 3\.8\.8 or later: update"):
        connect(tmp_path / "database")
