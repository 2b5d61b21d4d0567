"""Warns of a backlog that nobody delivers, because all processes of an outbox exit too soon.

A courier that has run for a while sets the time of the file `attended`. A process looks at it with its first change.
"""

import contextlib
import logging
import math
import os
import time
from pathlib import Path
from typing import Final

from quorumcache.client.outbox.changes import OutboxStatus
from quorumcache.client.outbox.tables import Tables

#: Changes wait less than this while they gather. A courier counts only after this time, and then renews the file.
WAIT_S_MAX: Final = 5.0
#: A running courier renews the file at least this often, even if it is idle.
ABSENCE_S_MAX: Final = 60.0
_FILE: Final = "attended"

_log: Final = logging.getLogger("quorumcache.outbox")


class Attendance:
    """One process's part in that."""

    def __init__(self, directory: str) -> None:
        self._directory = directory
        self._due_s = time.monotonic() + WAIT_S_MAX
        self._has_looked = False

    def attend(self) -> None:
        """Show that this process delivers."""
        if time.monotonic() >= self._due_s:
            self._due_s, path = time.monotonic() + WAIT_S_MAX, Path(self._directory, _FILE)
            with contextlib.suppress(OSError):  # The delivery reports a failed disk.
                path.touch(0o600)
                os.utime(path, (time.time(), time.time()))

    def warn_once(self, tables: Tables) -> None:
        """Log a backlog that nobody delivers. Only the first call looks."""
        if not self._has_looked:
            self._has_looked = True
            if warning := backlog_warning(self._directory, tables.status()):
                _log.warning("%s", warning)


def backlog_warning(directory: str, status: OutboxStatus) -> str:
    """Return a warning if changes wait in `directory` and nobody delivers them, and else an empty string."""
    try:
        absence_s = time.time() - Path(directory, _FILE).stat().st_mtime
    except OSError:
        absence_s = math.inf
    if status.oldest_s <= WAIT_S_MAX or absence_s <= ABSENCE_S_MAX:
        return ""
    return (
        f"{status.waiting} change(s) waited in {directory} for up to {status.oldest_s:.0f} s, and no process has "
        "stayed to deliver them. Call flush or close before a job exits, or keep the outbox open in a lasting process"
    )
