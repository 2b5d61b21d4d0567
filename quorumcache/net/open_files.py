"""Keeps a node's last file descriptors from clients' sessions. The node needs them for its disk, peers and status.

POSIX always gives out the lowest free descriptor. So a descriptor's number tells how many others were open.
"""

from __future__ import annotations

import errno
import logging
import os
import sys
import time
from typing import Final

#: Sessions of clients leave this many descriptors free, or a quarter of a lower limit.
SPARE_COUNT: Final = 64
#: A shortage is reported for this long after it was last seen.
SHORTAGE_S: Final = 60.0

_log = logging.getLogger("quorumcache.node")


class OpenFiles:
    """Notices and logs that the process runs out of file descriptors."""

    def __init__(self) -> None:
        self._short_until_s = 0.0

    def refusal(self, descriptor: int) -> str:
        """Return why a client's session may not keep its socket `descriptor`, or an empty string if it may."""
        limit = files_max()
        if descriptor < limit - min(SPARE_COUNT, limit // 4):
            return ""
        why = f"the node is near its limit of {limit} open files: raise it with ulimit -n or LimitNOFILE"
        if time.monotonic() >= self._short_until_s:
            _log.error("further clients are refused, because %s", why, extra={"event": "open_files"})
        self._short_until_s = time.monotonic() + SHORTAGE_S
        return why

    def are_short(self) -> bool:
        """Return whether descriptors are short, or were lately. uvloop drops connections silently if none is left."""
        try:
            descriptor = os.open(os.devnull, os.O_RDONLY)
            os.close(descriptor)
        except OSError as fault:
            descriptor = files_max() if fault.errno in (errno.EMFILE, errno.ENFILE) else 0
        return bool(self.refusal(descriptor)) or time.monotonic() < self._short_until_s


def files_max() -> int:
    """Return how many files this process may have open."""
    if sys.platform == "win32":
        return sys.maxsize
    import resource

    limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    return sys.maxsize if limit == resource.RLIM_INFINITY else limit
