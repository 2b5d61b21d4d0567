"""Ends a client's sessions when the application closes their event loop.

A task queue may make a loop for each job, and close it without cancelling its tasks. After that, nothing can close the
loop's sockets. asyncio has no hook for this, so the loop gets another `close` method.
"""

import asyncio
import contextlib
from collections.abc import Callable
from typing import Protocol
from weakref import WeakSet


class Stoppable(Protocol):
    """Owns tasks or sockets in an event loop."""

    @property
    def is_stopped(self) -> bool:
        """Whether nothing is left to stop."""

    @property
    def is_copied(self) -> bool:
        """Whether a fork copied this object."""

    async def stop(self) -> None:
        """End the tasks and close the sockets, within a short time."""


def stop_before_close(loop: asyncio.AbstractEventLoop, owner: Stoppable) -> None:
    """Let `loop.close()` first run `owner.stop()`, unless `owner` is stopped or dropped by then."""
    close = loop.close
    if not isinstance(close, _Close):
        close = _Close(loop, close)
        with contextlib.suppress(AttributeError):  # A loop that is written in C may take no attributes.
            loop.close = close  # type: ignore[method-assign]
    close.owners.add(owner)


class _Close:
    def __init__(self, loop: asyncio.AbstractEventLoop, close: Callable[[], None]) -> None:
        self.owners: WeakSet[Stoppable] = WeakSet()
        self._loop = loop
        self._close = close

    def __call__(self) -> None:
        loop = self._loop
        try:
            # A thread can run only one loop at a time.
            if not loop.is_closed() and not loop.is_running() and asyncio._get_running_loop() is None:
                for owner in list(self.owners):
                    if not owner.is_stopped and not owner.is_copied:
                        loop.run_until_complete(owner.stop())
        finally:
            self._close()
