"""SQLite files are private and keep their locks, and an old version of SQLite is refused."""

import contextlib
import sqlite3
import stat
import subprocess
import sys
from pathlib import Path

import pytest

from quorumcache.errors import Misuse
from quorumcache.storage.connection import connect, create_private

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


@pytest.mark.skipif(sys.platform != "linux" or sys.maxsize < 1 << 32, reason="replaces a system call of SQLite")
@pytest.mark.parametrize("how", ["guarded", "plain"])
def test_a_commit_at_the_start_of_a_checkpoint_loses_nothing(tmp_path: Path, how: str) -> None:
    """A plain checkpoint damages the file in the same race, unless SQLite has the fix."""
    command = [sys.executable, Path(__file__).with_name("log_reset.py"), tmp_path / "file", how]
    result = subprocess.run(command, capture_output=True, text=True, check=True).stdout.strip()
    if result == "no race":
        pytest.skip("this build of SQLite does not allow the test to enter the race")
    if how == "plain" and result == "whole":
        pytest.skip("this SQLite has the fix")
    assert result == {"guarded": "whole", "plain": "damaged"}[how]
