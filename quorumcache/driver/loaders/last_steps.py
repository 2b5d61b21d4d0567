"""Lets a run store its loader's result and release its lock, although the program ends.

Callers get the result before these last steps. So a short script may close its client, end its event loop, or exit
while they are under way.
"""

import asyncio
import os
import threading
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import cache
from multiprocessing.util import Finalize
from typing import Any, Final
from weakref import WeakKeyDictionary

from quorumcache.driver.loaders.single_flight import FINISH_S_MAX, SharedCall

_EXIT_POLL_S: Final = 0.005
#: The tasks of all clients that are in their last steps, each with the thread of its event loop.
_threads: Final[WeakKeyDictionary[asyncio.Task[None], threading.Thread]] = WeakKeyDictionary()


class LastSteps:
    """The runs of one engine whose loaders have ended."""

    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[None]] = set()

    async def run(
        self, call: SharedCall[Any], step: Callable[[], Awaitable[None]], reconnect: Callable[[], None]
    ) -> None:
        """Await `step()` in the task of `call`. The step must be safe to repeat."""
        self._follow(asyncio.current_task() or call.task)  # An eager task runs before `call.task` is set.
        try:
            await step()
        except asyncio.CancelledError:
            if call.is_answered and not call.is_stopped:
                # `asyncio.run` ends. It has cancelled all tasks, those of the sessions too, and waits for them.
                reconnect()
                with suppress(TimeoutError):
                    async with asyncio.timeout(FINISH_S_MAX):
                        await step()
            raise

    async def wait(self) -> None:
        """Return when the runs have ended, or after `FINISH_S_MAX`."""
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=FINISH_S_MAX)

    def _follow(self, task: asyncio.Task[None]) -> None:
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        _threads[task] = threading.current_thread()
        _follow_exit(os.getpid())


def is_in_last_steps(task: asyncio.Task[Any]) -> bool:
    """Return whether a normal exit would wait for `task`."""
    return task in _threads and not task.done()


@cache
def _follow_exit(_pid: int) -> None:
    Finalize(None, _wait_for_other_threads, exitpriority=1)  # A child of `multiprocessing` would skip `atexit`.


def _wait_for_other_threads() -> None:
    """Wait for the last steps of blocking clients, because their daemon threads end with the process."""
    end_s = time.monotonic() + FINISH_S_MAX
    for reference in _threads.keyrefs():
        task = reference()
        if task is None or (thread := _threads[task]) is threading.current_thread():
            continue
        while thread.is_alive() and not task.done() and time.monotonic() < end_s:
            time.sleep(_EXIT_POLL_S)
