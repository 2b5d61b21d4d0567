"""An event loop in a separate thread, for callers in other threads. When the loop ends, waiting callers get an
error."""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from typing import Any, Final, TypeVar
from weakref import WeakSet

from quorumcache.errors import Misuse

T = TypeVar("T")

#: How long `end` waits for the thread. The wait has a limit because an application's function may block the loop.
END_S_MAX: Final = 5.0


class LoopThread:
    """The thread begins with the first call, and again with the first call in a forked process. It ends with `end`, or
    when this object is dropped."""

    def __init__(self) -> None:
        self._is_ending = False
        self._begin_process()
        _all.add(self)

    def _begin_process(self) -> None:
        """Start without a thread and with a fresh lock. A fork copies no threads, and may copy a held lock."""
        # Reentrant, because a signal's handler may call too.
        self._gate = threading.RLock()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread: threading.Thread | None = None

    def submit(self, coroutine: Coroutine[Any, Any, T]) -> Future[T]:
        """Start `coroutine` in the loop. Raises Misuse if the loop has ended, or if the caller is the loop's own
        thread."""
        if threading.current_thread() is self._thread:
            coroutine.close()
            raise Misuse("a blocking call from the client's own loop would never end: use Client there")
        with self._gate:
            if not self._is_ending:
                return asyncio.run_coroutine_threadsafe(self._explaining_close(coroutine), self._running_loop())
        coroutine.close()
        raise Misuse("this client is closed")

    def run(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run `coroutine` in the loop, and return its result. An interrupt of the caller cancels it."""
        future = self.submit(coroutine)
        try:
            return future.result()
        except BaseException:
            future.cancel()
            raise

    def end(self, last: Callable[[], Coroutine[Any, Any, None]] | None = None) -> None:
        """Run `last`, then end all tasks that are left, and the thread. A second caller waits for the first. If the
        thread never began in this process, there is nothing to run or end."""
        with self._gate:
            thread = self._thread
            closing = None if last is None or thread is None or self._is_ending else self.submit(last())
            is_first, self._is_ending = not self._is_ending, True
        if thread is None:
            return
        try:
            if closing is not None:
                closing.result()
        finally:
            if is_first and self._loop is not None:
                self._loop.call_soon_threadsafe(self._loop.stop)
            thread.join(END_S_MAX)

    def __del__(self) -> None:
        if self._loop is not None and not self._is_ending:
            self._loop.call_soon_threadsafe(self._loop.stop)

    # --- internals ---

    def _running_loop(self) -> asyncio.AbstractEventLoop:
        if self._loop is None:
            self._loop = asyncio.new_event_loop()
            # The thread must not keep this object, or it would never be dropped.
            self._thread = threading.Thread(target=_serve, args=(self._loop,), name="quorumcache client", daemon=True)
            self._thread.start()
        return self._loop

    async def _explaining_close(self, coroutine: Coroutine[Any, Any, T]) -> T:
        try:
            return await coroutine
        except asyncio.CancelledError:
            if not self._is_ending:
                raise
            raise Misuse("this client was closed while the call ran: a write may have taken effect or not") from None


def _serve(loop: asyncio.AbstractEventLoop) -> None:
    loop.run_forever()
    while left := asyncio.all_tasks(loop):
        for task in left:
            task.cancel()
        loop.run_until_complete(asyncio.wait(left))
    loop.close()


_all: Final[WeakSet[LoopThread]] = WeakSet()
#: Keeps alive the loops that a fork copied into this process. Otherwise garbage collection would close the parent's
#: descriptors.
_copies: Final[list[asyncio.AbstractEventLoop]] = []


def _after_fork() -> None:
    for each in _all:
        if each._loop is not None:
            _copies.append(each._loop)
        each._begin_process()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork)
