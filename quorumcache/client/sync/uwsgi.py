"""Keeps a client's thread asleep in the master process of uWSGI, unless a call has work for it.

uWSGI forks without taking Python's global lock. If another thread has that lock at the moment, the worker hangs for
ever: https://github.com/unbit/uwsgi/issues/2387. The timers of an idle client would take it many times a second.
"""

import asyncio
import selectors
import sys
import threading
from collections.abc import Callable
from contextvars import ContextVar, copy_context
from typing import Any, Final

#: True in a call, and in the tasks that it starts, such as a lock's renewal. The sessions' tasks have an empty context.
_is_for_call: Final = ContextVar("quorumcache call", default=False)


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
        self._woken = threading.Event()
        self.loop = asyncio.SelectorEventLoop(self)
        self.loop.set_task_factory(self._new_task)

    def waking[T](self, schedule: Callable[[], T]) -> T:
        """Call `schedule`, which gives the loop something to do, and wake the loop."""
        context = copy_context()
        context.run(_is_for_call.set, True)
        try:
            return context.run(schedule)
        finally:
            self._woken.set()

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        if self.may_sleep and not self._tasks and is_uwsgi_master():
            self._woken.wait()
            self._woken.clear()
            timeout = 0
        return super().select(timeout)

    def _new_task(self, loop: asyncio.AbstractEventLoop, coroutine: Any, **options: Any) -> asyncio.Future[Any]:
        task = asyncio.Task(coroutine, loop=loop, **options)
        if _is_for_call.get():
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
        return task
