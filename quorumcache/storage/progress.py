"""Notes outside the database how many transactions a node has acknowledged, so that it notices if some are gone.

SQLite silently ignores the end of a damaged log, and an old copy of a database is valid in itself. Both have fewer
transactions than the note says.

The note is a lower bound. It is written after the transactions are durable, and needs no sync of its own. A crash may
leave it old or unreadable, but never ahead of an intact database.
"""

import logging
import os
import secrets
import struct
from pathlib import Path
from typing import Final, NamedTuple
from zlib import crc32

from quorumcache.files.disk import sync, sync_directory

PROGRESS_FILE: Final = "progress"
_NUMBERS: Final = struct.Struct(">qq")
_CRC_BYTES: Final = 4

_log = logging.getLogger("quorumcache.storage")


class DatabaseProgress(NamedTuple):
    """A database's random id, and the number of its last transaction."""

    database_id: int
    transaction: int


def new_progress() -> DatabaseProgress:
    """Return the progress of a database that does not exist yet."""
    return DatabaseProgress(secrets.randbits(63), 0)


def why_behind(stored: DatabaseProgress | None, noted: DatabaseProgress) -> str:
    """Return why a database with the progress `stored` lacks acknowledged writes, or an empty string if it has all."""
    if stored is None or stored.database_id != noted.database_id:
        return "it is an old copy: the node has run without it since"
    if (count := noted.transaction - stored.transaction) > 0:
        return f"it lacks its last {count} transactions: its log is damaged, or it is an old copy"
    return ""


class ProgressNote:
    """The note in `directory`, for one thread at a time. Raises OSError."""

    def __init__(self, directory: Path) -> None:
        self._path = directory / PROGRESS_FILE
        self._path.touch(mode=0o600)
        self._file = self._path.open("r+b", buffering=0)
        self._has_warned = False

    def read(self) -> DatabaseProgress | None:
        """Return the noted progress, or None if the note is empty or damaged. Raises OSError."""
        self._file.seek(0)
        raw = self._file.read(_NUMBERS.size + _CRC_BYTES)
        if len(raw) > _NUMBERS.size and raw == _with_crc(raw[: _NUMBERS.size]):
            return DatabaseProgress(*_NUMBERS.unpack_from(raw))
        if raw:
            _log.warning("%s is damaged, so this start cannot tell whether the database is an old copy", self._path)
        return None

    def keep(self, progress: DatabaseProgress) -> None:
        """Note `progress` durably. Raises OSError."""
        self._write(progress)
        sync(self._file.fileno())
        sync_directory(self._path.parent)

    def advance(self, progress: DatabaseProgress) -> None:
        """Note `progress` without waiting for the disk. A failure is only logged, because the old note stays true."""
        try:
            self._write(progress)
        except OSError as error:
            if not self._has_warned:
                _log.warning("%s cannot be written, so a loss of writes may go unnoticed: %s", self._path, error)
            self._has_warned = True

    def _write(self, progress: DatabaseProgress) -> None:
        raw = _with_crc(_NUMBERS.pack(*progress))
        if hasattr(os, "pwrite"):
            os.pwrite(self._file.fileno(), raw, 0)
        else:
            self._file.seek(0)
            self._file.write(raw)

    def close(self) -> None:
        """Close the file."""
        self._file.close()


def outdate_databases(directory: Path) -> None:
    """Make the note in `directory`, if there is one, fit no database. Raises OSError."""
    if (directory / PROGRESS_FILE).exists():
        note = ProgressNote(directory)
        try:
            note.keep(new_progress())
        finally:
            note.close()


def _with_crc(raw: bytes) -> bytes:
    return raw + crc32(raw).to_bytes(_CRC_BYTES, "big")
