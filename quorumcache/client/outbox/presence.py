"""Tells other processes that this one has an SQLite file open.

SQLite does that with POSIX locks. A process loses these when it closes any descriptor of the file, as `copytree` does.
The next process to leave then deletes the log that this one still writes. Locks of an open file description stay.
"""

import errno
import struct
import sys
from io import FileIO
from typing import Final

#: The start and length of SQLite's shared locks, in a database and in its file "-shm".
DATABASE_RANGE: Final = (0x40000002, 510)
INDEX_RANGE: Final = (128, 1)


def set_presence(file: FileIO, span: tuple[int, int] | None) -> None:
    """Take a shared lock of `span`, or end all locks for None. Do nothing on a system without such locks."""
    if sys.platform == "linux":
        import fcntl

        request = struct.pack("hhqqi4x", fcntl.F_RDLCK if span else fcntl.F_UNLCK, 0, *span or (0, 0), 0)
        try:
            # A Python that was built with old headers lacks the name.
            fcntl.fcntl(file, getattr(fcntl, "F_OFD_SETLK", 37), request)
        except OSError as error:
            if error.errno != errno.EINVAL:
                raise
