"""The life of a server's process: its signals, and the time limit of its stop."""

import asyncio
import logging
import os
import signal
import sys
import threading
from collections.abc import Callable
from functools import partial
from typing import Any, Self

from quorumcache.cli.event_loops import end_of_service
from quorumcache.cli.exit_codes import EXIT_OTHER
from quorumcache.errors import OutcomeUnknown
from quorumcache.net.serving import stopping
from quorumcache.net.serving.open_files import OpenFiles

_log = logging.getLogger("quorumcache.server")


class Service:
    """A context manager around all that a server does in its event loop.

    `end` is set by SIGINT and SIGTERM, and with `with_stdin` as in `end_of_service`. If the block still runs
    `STOP_S_MAX` and `extra_s` after the signal, the process exits with an error.
    """

    def __init__(self, *, with_stdin: bool, extra_s: float = 0) -> None:
        self.end = end_of_service(with_stdin=with_stdin)
        self._timers: list[threading.Timer] = []
        self.after_signal(limit_s := stopping.STOP_S_MAX + extra_s, partial(_give_up, limit_s))
        # The event loop cannot handle a signal while it waits for a script or a disk.
        for number in (signal.SIGINT, signal.SIGTERM):
            signal.signal(number, partial(self._on_signal, signal.getsignal(number)))
        self._unstarted = iter(self._timers)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for timer in self._timers:
            timer.cancel()

    def after_signal(self, wait_s: float, call: Callable[[], None]) -> None:
        """Let another thread run `call` if the stop takes longer than `wait_s`."""
        self._timers.append(timer := threading.Timer(wait_s, call))
        timer.daemon = True

    def _on_signal(self, loop_handler: Any, number: int, frame: object) -> None:
        for timer in self._unstarted:
            timer.start()
        loop_handler(number, frame)


def on_hangup(reload: Callable[[], None]) -> None:
    """Let the running event loop call `reload` after each SIGHUP, if `end_of_service` has chosen to ignore that."""
    loop = asyncio.get_running_loop()

    def handle(*_: object) -> None:
        if not loop.is_closed():
            loop.call_soon_threadsafe(reload)

    if sys.platform != "win32" and signal.getsignal(signal.SIGHUP) == signal.SIG_IGN:
        signal.signal(signal.SIGHUP, handle)


def report_stop(open_files: OpenFiles, cut_count: int = 0) -> None:
    """Log that a server has stopped. Raises OutcomeUnknown if it has cut connections that waited for an answer."""
    text = "the %s has stopped. It had no room for %d client(s) since its start"
    _log.info(text, open_files.who, open_files.refused_count, extra={"event": "stopped"})
    if cut_count:
        raise OutcomeUnknown(
            f"the stop has cut {cut_count} connection(s) that did not get or read all answers in time. "
            "Their last requests may have taken effect"
        )


def _give_up(limit_s: float) -> None:
    text = "the process exits without finishing its stop, which took %g s. A disk may hang"
    _log.error(text, limit_s, extra={"event": "failed"})
    os._exit(EXIT_OTHER)
