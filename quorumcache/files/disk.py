"""Writes files so that they survive a loss of power, and locks them."""

import errno
import os
import secrets
import sys
from pathlib import Path
from typing import Final

#: Errors of file systems that have no full sync, such as network drives.
_NO_FULL_SYNC: Final = (errno.ENOTSUP, errno.EINVAL, errno.ENOTTY)


def sync(descriptor: int) -> None:
    """Return when the disk has all that was written to the file. Raises OSError."""
    if not _full_sync(descriptor):
        # fdatasync leaves out the time of the change, which would cost another write.
        getattr(os, "fdatasync", os.fsync)(descriptor)


def sync_directory(directory: Path) -> None:
    """Return when the disk has the names of the directory's files. Raises OSError."""
    if os.name != "posix":
        return
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        if not _full_sync(descriptor):
            os.fsync(descriptor)  # fdatasync may leave out a new name.
    finally:
        os.close(descriptor)


def lock(descriptor: int) -> None:
    """Lock the file until `descriptor` is closed. Raises OSError: BlockingIOError if another one holds the lock."""
    if sys.platform == "win32":
        import msvcrt

        try:
            msvcrt.locking(descriptor, msvcrt.LK_NBLCK, 1)
        except PermissionError as error:
            raise BlockingIOError(*error.args) from None
    else:
        import fcntl

        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)


def unlock(descriptor: int) -> None:
    """End the lock of `descriptor`, also for its copies in forked processes. Raises OSError."""
    if sys.platform == "win32":
        import msvcrt

        msvcrt.locking(descriptor, msvcrt.LK_UNLCK, 1)
    else:
        import fcntl

        fcntl.flock(descriptor, fcntl.LOCK_UN)


def replace_file(file: Path, text: str, *, mode: int = 0o666) -> None:
    """Write ASCII text to the file, and replace its old content in one step.

    A reader finds either the old text or the new one, even after a loss of power. Raises OSError.
    """
    draft = file.with_name(f"{file.name}.{secrets.token_hex(4)}.new")
    try:
        with open(draft, "xb", opener=lambda path, flags: os.open(path, flags, mode)) as opened:
            opened.write(text.encode("ascii"))
            opened.flush()
            sync(opened.fileno())
        os.replace(draft, file)
    except OSError:
        draft.unlink(missing_ok=True)
        raise
    sync_directory(file.parent)


def _full_sync(descriptor: int) -> bool:
    """Sync as macOS needs it, and return whether that was done. There, fsync leaves data in the drive's own memory."""
    if sys.platform == "darwin":
        import fcntl

        try:
            fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
            return True
        except OSError as error:
            if error.errno not in _NO_FULL_SYNC:
                raise
    return False


def write_once(file: Path, text: str) -> bool:
    """Write ASCII text to a new file, and return True when the text and the file's name are on disk.

    Return False, and change nothing, if the file already exists. Creates the directory if it is missing. Raises
    OSError.
    """
    draft = file.with_name(f"{secrets.token_hex(8)}.new")
    file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    try:
        with draft.open("xb") as opened:
            opened.write(text.encode("ascii"))
            opened.flush()
            sync(opened.fileno())
        try:
            # A link appears with the whole content or not at all, and never replaces an existing file.
            os.link(draft, file)
            is_new = True
        except FileExistsError:
            is_new = False
    finally:
        draft.unlink(missing_ok=True)
    # Needed in both cases: the process that wrote an existing file may have ended before the name was on disk.
    sync_directory(file.parent)
    return is_new
