"""Tells other processes that this one has an SQLite file open.

SQLite does that with POSIX locks. A process loses these when it closes any descriptor of the file, as `copytree` does.
The next process to leave then deletes the log that this one still writes. Locks of an open file description stay.
"""

import errno
import os
import sqlite3
import struct
import sys
import threading
from typing import Final

from quorumcache.driver.runtime.process import this_process

if sys.platform == "linux":
    import fcntl

#: The start and length of SQLite's shared locks, in a database and in its file "-shm".
_DATABASE_RANGE: Final = (0x40000002, 510)
_INDEX_RANGE: Final = (128, 1)


#: The unlocked descriptors of shared files, by process.
_idle: Final[dict[int, list[int]]] = {}
_idle_lock: Final = threading.RLock()


class Presence:
    """The locks of one connection in WAL mode.

    With `is_shared`, the program may have its own connections to the file. Closing a descriptor would drop their locks.
    So descriptors then stay open for the next connection, until their file is deleted.
    """

    def __init__(self, *, is_shared: bool = False) -> None:
        self._is_shared = is_shared
        self._process = this_process()
        self._descriptors: list[int] = []

    def enter_database(self, path: str) -> None:
        """Keep others from deleting the log. Call this once the file is in WAL mode. Raises OSError."""
        self._lock(path, _DATABASE_RANGE)

    def enter_index(self, path: str) -> None:
        """Keep others from resetting the log's index. Call this after the first read in WAL mode. Raises OSError."""
        self._lock(f"{os.path.realpath(path)}-shm", _INDEX_RANGE)

    def leave(self, connection: sqlite3.Connection | None = None) -> None:
        """End the locks, and close `connection`, which may then move the log into the file."""
        descriptors, self._descriptors = self._descriptors, []
        is_own = self._process == this_process()  # A fork shares these locks with its parent.
        try:
            for descriptor in descriptors if is_own else ():
                _set_lock(descriptor, None)
            if connection is not None:
                connection.close()
        finally:
            if self._is_shared and is_own:
                with _idle_lock:
                    _idle.setdefault(self._process, []).extend(descriptors)
            else:
                for descriptor in descriptors:
                    os.close(descriptor)

    def __del__(self) -> None:
        if self._descriptors:
            self.leave()

    def _lock(self, path: str, span: tuple[int, int]) -> None:
        if sys.platform == "linux":  # Other systems have no such locks.
            self._process = this_process()
            descriptor = _take_idle(path) if self._is_shared else None
            self._descriptors.append(os.open(path, os.O_RDONLY) if descriptor is None else descriptor)
            _set_lock(self._descriptors[-1], span)


def _take_idle(path: str) -> int | None:
    """Return an idle descriptor of the file, if there is one. Close those of deleted files on the way."""
    wanted = os.stat(path)
    with _idle_lock:
        idle = _idle.get(this_process(), [])
        for descriptor in list(idle):
            found = os.fstat(descriptor)
            if os.path.samestat(found, wanted):
                idle.remove(descriptor)
                return descriptor
            if not found.st_nlink:
                idle.remove(descriptor)
                os.close(descriptor)
    return None


def _set_lock(file: int, span: tuple[int, int] | None) -> None:
    """Take a shared lock of `span`, or end all locks for None."""
    if sys.platform == "linux":
        request = struct.pack("hhqqi4x", fcntl.F_RDLCK if span else fcntl.F_UNLCK, 0, *span or (0, 0), 0)
        try:
            # A Python that was built with old headers lacks the name.
            fcntl.fcntl(file, getattr(fcntl, "F_OFD_SETLK", 37), request)
        except OSError as error:
            if error.errno != errno.EINVAL:
                raise
