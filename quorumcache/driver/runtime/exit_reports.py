"""Lets a blocking client that nobody has closed send its last report when the process exits."""

import asyncio
import atexit
from concurrent import futures
from typing import Final, Protocol
from weakref import WeakSet

#: The exit waits at most so long for the clients' threads. These wait for no node.
_WAIT_S_MAX: Final = 0.5


class _Reporting(Protocol):
    loop: asyncio.AbstractEventLoop
    closed: bool

    @property
    def is_copied(self) -> bool: ...

    async def end_reports(self) -> None: ...


_engines: Final = WeakSet[_Reporting]()


def report_at_exit(engine: _Reporting) -> None:
    """Call `engine.end_reports` at the exit, if its event loop still runs then."""
    _engines.add(engine)


@atexit.register
def _end_reports() -> None:
    running = [each for each in list(_engines) if not (each.closed or each.is_copied) and each.loop.is_running()]
    futures.wait([asyncio.run_coroutine_threadsafe(each.end_reports(), each.loop) for each in running], _WAIT_S_MAX)
