"""Logs that a node's disk hangs or is slow. A thread does that, because the event loop may be waiting for the disk."""

import logging
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from quorumcache.storage import SqliteStorage, Storage

LOOK_S: Final = 1.0

_log = logging.getLogger("quorumcache.node")


@contextmanager
def stalls_logged(name: str, storage: Storage) -> Iterator[None]:
    """Log the start and the end of each stall of the node `name`, while the block runs."""
    ended = threading.Event()
    if isinstance(storage, SqliteStorage):
        threading.Thread(target=_watch, args=(name, storage, ended), name="disk watch", daemon=True).start()
    try:
        yield
    finally:
        ended.set()


def _watch(name: str, storage: SqliteStorage, ended: threading.Event) -> None:
    before_s = slow_before_s = 0.0
    while not ended.wait(LOOK_S):
        if (stalled_s := storage.stalls.stalled_s) and not before_s:
            text = "the disk of %s has not answered for %.0f s: check the disk or volume of %s"
            _log.error(text, name, stalled_s, storage.path, extra={"event": "disk_stalled"})
        elif before_s and not stalled_s:
            _log.warning("the disk of %s answers again after %.0f s", name, before_s, extra={"event": "disk_returned"})
        if (slow_s := storage.stalls.slow_s) and not slow_before_s:
            text = "the disk of %s is slow: a sync takes %.1f s. Check the disk or volume of %s"
            _log.error(text, name, slow_s, storage.path, extra={"event": "disk_slow"})
        elif slow_before_s and not slow_s:
            _log.warning("the disk of %s no longer counts as slow", name, extra={"event": "disk_returned"})
        before_s = stalled_s
        slow_before_s = slow_s
