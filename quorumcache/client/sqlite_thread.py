"""Runs the calls of one SQLite connection in a thread, so that they do not block the event loop.

Unlike a `ThreadPoolExecutor`, it works in `atexit`. A fork waits for the running call, because the child could
otherwise inherit a held mutex of SQLite.
"""

import asyncio
import contextlib
import os
import queue
import threading
import weakref
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from quorumcache.driver.runtime.process import for_threads, this_process


class SqliteThread:
    """The thread begins with the first call. It ends with `stop`, or when this object is dropped."""

    def __init__(self, name: str, before_fork: Callable[[], None] | None = None) -> None:
        """`before_fork`: a bound method, which is called before each fork while no call runs."""
        self.process = this_process()
        #: Held while the connection is in use.
        self.busy = threading.RLock()
        self._name = name
        self._before_fork = None if before_fork is None else weakref.WeakMethod(before_fork)
        self._jobs: queue.SimpleQueue[Callable[[], None] | None] = for_threads(queue, "SimpleQueue")()
        self._has_begun = False
        _all.add(self)

    async def run[T](self, work: Callable[[], T]) -> T:
        """Return the result of `work()`, or raise its error. Calls run in their order."""
        future: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        job = partial(self._work, work, future)
        if self._begin():
            self._jobs.put(job)
        else:
            job()
        return await future

    def stop(self) -> None:
        """End the thread after the calls that wait."""
        if self._has_begun and self.process == this_process():
            self._has_begun = False
            self._jobs.put(None)

    __del__ = stop

    def _begin(self) -> bool:
        """Start the thread unless it runs. Return False if Python starts no thread, as some versions do at exit."""
        if not self._has_begun:
            try:
                threading.Thread(target=_serve, args=(self._jobs,), name=self._name, daemon=True).start()
            except RuntimeError:
                return False
            self._has_begun = True
        return True

    def _work[T](self, work: Callable[[], T], future: asyncio.Future[T]) -> None:
        # Under gevent the thread is a greenlet, and a fork copies it with its jobs.
        if self.process != this_process() or future.cancelled():
            return
        result = None
        failure = None
        try:
            with self.busy:
                result = work()
        except Exception as error:  # noqa: BLE001 - the caller gets it
            failure = error
        with contextlib.suppress(RuntimeError):  # The loop is closed, so nobody waits.
            future.get_loop().call_soon_threadsafe(_settle, future, result, failure)


def _serve(jobs: queue.SimpleQueue[Callable[[], None] | None]) -> None:
    while (job := jobs.get()) is not None:
        job()
        del job  # It would keep its `SqliteThread` alive.


def _settle(future: asyncio.Future[Any], result: object, error: Exception | None) -> None:
    if future.done():
        return
    if error is None:
        future.set_result(result)
    else:
        future.set_exception(error)


_all: Final[weakref.WeakSet[SqliteThread]] = weakref.WeakSet()
#: By the thread that forks: the threads that it has paused.
_paused: Final[dict[int, list[SqliteThread]]] = {}


def _pause() -> None:
    paused = _paused[threading.get_ident()] = []
    for each in sorted((each for each in list(_all) if each.process == this_process()), key=id):
        each.busy.acquire()
        paused.append(each)
        if each._before_fork is not None and (before_fork := each._before_fork()) is not None:
            before_fork()


def _resume() -> None:
    for each in _paused.pop(threading.get_ident(), ()):
        each.busy.release()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_pause, after_in_parent=_resume, after_in_child=_paused.clear)
