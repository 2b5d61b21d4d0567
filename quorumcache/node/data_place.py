"""Notes where a node keeps its database, and warns if a start does not find it."""

import contextlib
import logging
import os
from pathlib import Path
from typing import Final
from urllib.parse import quote, unquote

from quorumcache.errors import DiskFailed
from quorumcache.files.disk import replace_file
from quorumcache.storage.progress import PROGRESS_FILE, ProgressNote

_PLACE_FILE: Final = "data-dir"
_PLACE_CHARS_MAX: Final = 1 << 14

_log = logging.getLogger("quorumcache.node")


class DataPlace:
    """Compares the place of `database` with the one that the directory `record` has noted.

    Make this before the node starts, because the start overwrites its count of transactions. Raises DiskFailed.
    """

    def __init__(self, record: Path, database: Path | None) -> None:
        self._record = record.resolve()
        self._place = "" if database is None else str(database.parent.resolve())
        self._has_file = database is not None and os.path.exists(database)
        try:
            self._had_data = self._has_transactions()
            self._last_place = self._read()
        except OSError as error:
            raise DiskFailed(f"{error.filename or record}: cannot be used: {error.strerror}") from None

    def note_start(self, name: str, *, resumed: bool) -> None:
        """Warn if the node `name` has started without its last database, and note the present place."""
        is_elsewhere = not self._has_file or self._last_place not in ("", self._place)
        if self._had_data and is_elsewhere and not resumed:
            _log.warning("%s", self._warning(name), extra={"event": "database_missing"})
        if self._place not in ("", self._last_place):
            try:
                replace_file(self._record / _PLACE_FILE, f"{quote(os.fsencode(self._place))}\n")
            except OSError as error:
                _log.warning("%s: the place of the database cannot be noted: %s", self._record, error.strerror)

    def _warning(self, name: str) -> str:
        now = f"does not find its database in {self._place}" if self._place else "runs without --storage sqlite"
        last = self._last_place or "the --data-dir of its earlier start"
        return (
            f"{name} begins empty, because it {now}. The database was last in {last}. The node recovers if the other "
            "nodes have their data, so restart no other node this way. If too many began empty: stop all nodes, delete "
            f"{self._record / PROGRESS_FILE}, and start with the directory that has the data. See "
            "docs/operate/storage.md"
        )

    def _has_transactions(self) -> bool:
        if not (self._record / PROGRESS_FILE).exists():
            return False
        with contextlib.closing(ProgressNote(self._record)) as note:
            progress = note.read()
        return progress is not None and progress.transaction > 0

    def _read(self) -> str:
        try:
            with (self._record / _PLACE_FILE).open(encoding="ascii", errors="replace") as file:
                return unquote(file.read(_PLACE_CHARS_MAX).strip(), errors="surrogateescape")
        except FileNotFoundError:
            return ""
