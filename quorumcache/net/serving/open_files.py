"""Keeps a server's last file descriptors from its clients. It needs them for its disk, its nodes and its status.

POSIX always gives out the lowest free descriptor. So a descriptor's number tells how many others were open:

- A client with a descriptor below the *spare* ones is served.
- The first half of the spare descriptors is for refusals, health checks and a node's peers.
- The second half is *reserved*. A connection that gets one of these is closed at once.
"""

import asyncio
import contextlib
import errno
import logging
import math
import os
import sys
import time
from typing import Final

from quorumcache.telemetry.prometheus import Metrics

#: Clients leave this many descriptors free, or a sixteenth of a high limit, or a quarter of a low one.
SPARE_COUNT: Final = 64
#: A shortage is reported for this long after it was last seen. The log has one line about refusals in this time.
SHORTAGE_S: Final = 60.0

_log = logging.getLogger("quorumcache.server")


class OpenFiles:
    """Decides which clients a server has descriptors for, and counts and logs the others. `who` names the server."""

    def __init__(self, who: str = "node") -> None:
        self.who = who
        self.refused_count = 0
        self._short_until_s = self._quiet_until_s = -math.inf

    def refusal(self, descriptor: int) -> str:
        """Return why a client may not keep its socket `descriptor`, or an empty string if it may."""
        return self.refuse(self._note_shortage()) if is_spare(descriptor) else ""

    def urgent_refusal(self, descriptor: int) -> str:
        """Do the same as `refusal` for a connection that has to be closed at once, whatever it asks for."""
        return self.refusal(descriptor) if _is_among_last(descriptor, 0.5) else ""

    def refuse(self, why: str) -> str:
        """Count and log that a client is refused, and return `why`."""
        self.refused_count += 1
        self._report(why)
        return why

    def are_short(self) -> bool:
        """Return whether descriptors are short, or were lately. uvloop drops connections silently if none is left."""
        try:
            descriptor = os.open(os.devnull, os.O_RDONLY)
            os.close(descriptor)
        except OSError as error:
            descriptor = files_max() if error.errno in (errno.EMFILE, errno.ENFILE) else 0
        if is_spare(descriptor):
            self._report(self._note_shortage())
        return time.monotonic() < self._short_until_s

    def add_metrics(self, metrics: Metrics) -> None:
        """Add the metrics that all servers other than nodes have."""
        metrics.number("server_refused_clients_total", "Connections beyond a limit.", self.refused_count)
        metrics.number("server_open_files_short", "1 if open files were short in the last minute.", self.are_short())

    def _note_shortage(self) -> str:
        self._short_until_s = time.monotonic() + SHORTAGE_S
        return f"the {self.who} is near its limit of {files_max()} open files: raise it with ulimit -n or LimitNOFILE"

    def _report(self, why: str) -> None:
        if (now_s := time.monotonic()) >= self._quiet_until_s:
            self._quiet_until_s = now_s + SHORTAGE_S
            text = "further clients are refused (%d so far), because %s"
            _log.error(text, self.refused_count, why, extra={"event": "open_files"})


def is_spare(descriptor: int) -> bool:
    """Return whether no client may keep this descriptor."""
    return _is_among_last(descriptor, 1)


def _is_among_last(descriptor: int, part: float) -> bool:
    """Return whether `descriptor` is in the last `part` of the spare descriptors."""
    limit = files_max()
    return descriptor >= limit - int(part * min(max(SPARE_COUNT, limit // 16), limit // 4))


def descriptor_of(transport: asyncio.BaseTransport | None) -> int:
    """Return the descriptor of a connection, or -1 if it has none."""
    own = None if transport is None else transport.get_extra_info("socket")
    return -1 if own is None else int(own.fileno())


def files_max() -> int:
    """Return how many files this process may have open."""
    if sys.platform == "win32":
        return sys.maxsize
    import resource

    limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    return sys.maxsize if limit == resource.RLIM_INFINITY else limit


def raise_open_files_limit() -> None:
    """Raise the limit on open files to the highest value that this process may have.

    The usual limit is 1,024. That is too low for a node: even clients that have proven no key may open that many
    connections (net/serving/admission.py, net/serving/http_server.py).
    """
    if sys.platform != "win32":
        import resource

        most = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
        with contextlib.suppress(ValueError, OSError):  # Some systems refuse their own "no limit".
            resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
