"""Keeps a client's thread asleep in the master process of uWSGI, unless a call has work for it.

uWSGI forks without taking Python's global lock. If another thread has that lock at the moment, the worker hangs for
ever: https://github.com/unbit/uwsgi/issues/2387. The timers of an idle client would take it many times a second.
The fork may follow a call at once, so a call returns only when the thread sleeps again.
"""

import asyncio
import selectors
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar, copy_context
from typing import Any, Final

#: True in a call, and in the tasks that it starts, such as a lock's renewal. The sessions' tasks have an empty context.
_is_for_call: Final = ContextVar("quorumcache call", default=False)
#: A call waits so long at most for the thread to sleep.
FALL_ASLEEP_S_MAX: Final = 2.0
_POLL_S: Final = 0.0002


def is_uwsgi_master() -> bool:
    """Return whether uWSGI will fork its workers from this process."""
    uwsgi = sys.modules.get("uwsgi")
    return uwsgi is not None and hasattr(uwsgi, "mule_id") and not uwsgi.worker_id() and not uwsgi.mule_id()


def call_in_workers(function: Callable[[], None]) -> None:
    """Let uWSGI call `function` in each worker that it forks from this master, after the application's own hook."""
    uwsgi: Any = sys.modules["uwsgi"]
    earlier = getattr(uwsgi, "post_fork_hook", lambda: None)

    def hook() -> None:
        earlier()
        function()

    uwsgi.post_fork_hook = hook


class SleepingSelector(selectors.DefaultSelector):
    """The selector of `loop`. It ignores sockets and timers while no call has a task."""

    def __init__(self) -> None:
        super().__init__()
        #: Set this to False before the loop has to run to its end.
        self.may_sleep = True
        self._tasks: set[asyncio.Future[Any]] = set()
        #: Held, unless the loop has to wake. An `Event` would run Python code after `_is_asleep` is set.
        self._alarm = threading.Lock()
        self._is_asleep = False
        self.loop = asyncio.SelectorEventLoop(self)
        self.loop.set_task_factory(self._new_task)

    def waking[T](self, schedule: Callable[[], T]) -> T:
        """Call `schedule`, which gives the loop something to do, and wake the loop."""
        context = copy_context()
        context.run(_is_for_call.set, True)
        try:
            return context.run(schedule)
        finally:
            with suppress(RuntimeError):  # It is released already.
                self._alarm.release()

    @property
    def has_tasks(self) -> bool:
        """Whether work of a call keeps the loop awake."""
        return bool(self._tasks)

    def await_sleep(self, *, despite_tasks: bool) -> None:
        """Wait until the loop sleeps. Unless `despite_tasks`, give up if a task keeps it awake."""
        if threading.current_thread() is not threading.main_thread():  # Only that one forks.
            return
        end_s = time.monotonic() + FALL_ASLEEP_S_MAX
        while self._is_sleepy() and not self._is_asleep and (despite_tasks or not self._tasks):
            if time.monotonic() > end_s:
                return
            time.sleep(_POLL_S)

    def _is_sleepy(self) -> bool:
        return self.may_sleep and is_uwsgi_master()

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        if not self._tasks and self._is_sleepy():
            self._is_asleep = self._alarm.locked()
            self._alarm.acquire()
            self._is_asleep = False
            timeout = 0
        return super().select(timeout)

    def _new_task(self, loop: asyncio.AbstractEventLoop, coroutine: Any, **options: Any) -> asyncio.Future[Any]:
        task = asyncio.Task(coroutine, loop=loop, **options)
        if _is_for_call.get():
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
        return task
