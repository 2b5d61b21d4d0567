"""Creates a private file that appears whole or not at all, and replaces no other one."""

import os
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO

from quorumcache.errors import DiskFailed, Misuse
from quorumcache.files.disk import sync, sync_directory


@contextmanager
def create_file(path: Path) -> Iterator[IO[bytes]]:
    """Yield a file to write. It appears, with mode 0600, only if the block succeeds.

    Raises Misuse and DiskFailed.
    """
    try:
        if os.path.lexists(path):
            raise Misuse(f"{path}: exists already, and is not overwritten. Choose another name")
        descriptor, partial = tempfile.mkstemp(".partial", f"{path.name}.", path.parent)
        try:
            with open(descriptor, "wb") as file:
                yield file
                file.flush()
                sync(descriptor)
            _give_name(Path(partial), path)
        finally:
            Path(partial).unlink(missing_ok=True)
        sync_directory(path.parent)
    except OSError as problem:
        raise DiskFailed(f"{path}: cannot be written: {problem.strerror}") from None


def _give_name(partial: Path, path: Path) -> None:
    """Let `path` name the file `partial`. Raises Misuse if the name is taken."""
    try:
        os.link(partial, path)
    except OSError:  # The name is taken, or the file system has no links.
        try:
            path.touch(0o600, exist_ok=False)
        except FileExistsError:
            raise Misuse(f"{path}: has appeared meanwhile, and is not overwritten. Choose another name") from None
        os.replace(partial, path)
