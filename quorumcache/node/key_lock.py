"""Keeps two processes from running as the same node. Each would sign without knowing the other's promises."""

import contextlib
import logging
from collections.abc import Iterator
from pathlib import Path

from quorumcache.errors import Misuse
from quorumcache.files.disk import lock

_log = logging.getLogger("quorumcache.node")


@contextlib.contextmanager
def key_locked(file: Path, mode: str) -> Iterator[None]:
    """Open `file`, which belongs to a node's key, in `mode` and lock it. Raises Misuse if a node has locked it."""
    with contextlib.ExitStack() as stack:
        try:
            lock(stack.enter_context(file.open(mode)).fileno())
        except BlockingIOError:
            raise Misuse(
                f"{file}: a node with this key is running already: stop it first, or give this node a key of its own"
            ) from None
        except OSError as error:
            _log.warning("%s cannot be locked, so a second node with this key may go unnoticed: %s", file, error)
        yield
