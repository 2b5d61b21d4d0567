"""Lets one thread simulate many processes, each of which can be paused or killed between any two callbacks.

A simulated process is an asyncio event loop on virtual time. `looptime` and `async-solipsism` give one loop its own
clock. A run needs many loops on one clock, of which any may stop while the others go on. So these loops leave all
scheduling to one shared event queue, that of `World`.
"""

import asyncio
import itertools
import math
import threading
from collections import deque
from collections.abc import Callable, Coroutine
from contextvars import Context
from typing import Any, Final

from quorumcache.errors import QuorumCacheError
from sim.base.clock import START_US, World

#: The time between two loop iterations. It is not 0, so that a program that polls sees time pass.
_ITERATION_US: Final = 10
#: A task may catch its cancellation and wait again. After a run, it is cancelled this often at most.
_CANCELLATIONS_MAX: Final = 100
#: Steps of a process: any callback of its loop, or a step of a task above `net/`.
CALLBACK: Final[str] = "callback"
AWAIT: Final[str] = "await"
#: In a thread of a simulated process, its attribute `process` is that one.
THIS_THREAD: Final = threading.local()


class Task[T](asyncio.Task[T]):
    """Its hash does not depend on its address. So a set of tasks, as in a `TaskGroup`, has one order in all runs."""

    __slots__ = ("_hash",)

    def __init__(self, hash_: int, coro: Coroutine[Any, Any, T], **options: Any) -> None:
        self._hash = hash_
        super().__init__(coro, **options)

    def __hash__(self) -> int:
        return self._hash


class Process(asyncio.AbstractEventLoop):
    """One process. Its wall clock is off by `offset_us`. `on_error` takes the text of each uncaught exception."""

    def __init__(
        self,
        world: World,
        name: str,
        number: int,
        offset_us: int,
        on_error: Callable[[str, BaseException | None], None],
    ) -> None:
        self.world = world
        self.number = number
        self.name = name
        self.offset_us = offset_us
        self.is_dead = self.is_paused = False
        self.paused_until_us = 0
        #: The time that the running callback has taken so far. Most kinds of processes spend none.
        self.spent_us = 0
        #: The part of that time which all clocks of the process show.
        self.ahead_us = 0
        #: Each message from or to this process takes this much longer.
        self.distance_us = 0
        #: Called when the process is killed, as the system closes its sockets.
        self.on_death: list[Callable[[], None]] = []
        #: Called after the run, to release whatever the process holds outside the simulation.
        self.on_end: list[Callable[[], None]] = []
        #: The warnings that the product has logged in this process.
        self.warnings: list[str] = []
        self._on_error = on_error
        self._ready: deque[asyncio.Handle] = deque()
        self._is_scheduled = False
        #: All tasks, each with whether its code is above `net/`.
        self._tasks: dict[asyncio.Task[Any], bool] = {}
        self._task_numbers = itertools.count()
        #: The fault that comes after `_fuse` more steps of the kind `_step`.
        self._fault: Callable[[], None] | None = None
        self._fuse = 0
        self._step = CALLBACK

    # --- faults ---

    @property
    def is_stopped(self) -> bool:
        """Whether the process is paused or dead."""
        return self.is_paused or self.is_dead

    def after(self, count: int, step: str, fault: Callable[[], None]) -> None:
        """Call `fault` after `count` more steps of one kind, in place of any fault that is waiting.

        `step` is CALLBACK, AWAIT, or any kind that others report to `took`.
        """
        self._fuse, self._step, self._fault = count, step, fault

    def took(self, step: str) -> None:
        """Count a step of this process."""
        if self._fault is not None and step == self._step:
            self._fuse -= 1
            if self._fuse <= 0:
                fault, self._fault = self._fault, None
                fault()

    def pause(self, duration_us: int) -> None:
        """Run nothing for this time, as after SIGSTOP. Clocks go on, and messages wait."""
        if not self.is_stopped:
            self.is_paused = True
            self.paused_until_us = self.world.now_us + duration_us
            self.world.at(self.paused_until_us, self._resume)

    def end_pause(self) -> None:
        """End a pause before its time."""
        if self.is_paused:
            self.paused_until_us = self.world.now_us
            self._resume(None, None)

    def kill(self) -> None:
        """Run nothing any more, as after SIGKILL. No `finally` block runs."""
        if not self.is_dead:
            self.is_dead = True
            for callback in self.on_death:
                callback()

    def end(self) -> None:
        """Report the errors that no task has awaited, and unwind all tasks. Call this after the run."""
        failed = [task for task in self._tasks if task.done() and task._log_traceback]
        # If a kill comes between a task's end and its callbacks, its caller has had no chance to catch the error.
        never_run = self._ready if self.is_dead else ()
        undelivered = [each for handle in never_run for each in handle._args or ()]
        report = self._on_error
        self._on_error, self._is_scheduled = lambda text, error: None, True
        outer = asyncio._get_running_loop()
        asyncio._set_running_loop(self)
        try:
            for callback in self.on_end:
                callback()
            for _ in range(_CANCELLATIONS_MAX):
                for task in list(self._tasks):
                    if not task.done():  # `cancel` would mark the error of a finished task as seen.
                        task.cancel()
                for _ in range(len(self._ready)):
                    if not (handle := self._ready.popleft()).cancelled():
                        handle._run()
                if not self._ready and all(task.done() for task in self._tasks):
                    break
        finally:
            asyncio._set_running_loop(outer)
        for task in failed:  # `gather` takes a failed call only when its last task ends, so look again.
            is_awaited = not task._log_traceback
            is_for_caller = isinstance(task.exception(), QuorumCacheError) or any(x is task for x in undelivered)
            if not (is_awaited and is_for_caller):
                report(f"{self.name}: a task has failed", task.exception())

    # --- the event loop ---

    def time(self) -> float:
        return (self.world.now_us + self.ahead_us - START_US) / 1e6

    def call_soon(self, callback: Callable[..., object], *args: Any, context: Context | None = None) -> asyncio.Handle:  # type: ignore[override]
        handle = asyncio.Handle(callback, args, self, context)
        self._enqueue(handle)
        return handle

    call_soon_threadsafe = call_soon  # type: ignore[assignment]

    def call_later(  # type: ignore[override]
        self, delay: float, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> asyncio.TimerHandle:
        return self.call_at(self.time() + delay, callback, *args, context=context)

    def call_at(  # type: ignore[override]
        self, when: float, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> asyncio.TimerHandle:
        handle = asyncio.TimerHandle(when, callback, args, self, context)
        if when != math.inf:
            self._schedule(handle)
        return handle

    def _schedule(self, handle: asyncio.TimerHandle) -> None:
        at_us = max(self.world.now_us + _ITERATION_US, START_US + round(handle.when() * 1e6))
        self.world.at(at_us, self.wake, self._enqueue, handle)

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self)

    def create_task[T](  # type: ignore[override]
        self, coro: Coroutine[Any, Any, T], *, name: str | None = None, context: Context | None = None
    ) -> asyncio.Task[T]:
        task = Task(hash((self.number, next(self._task_numbers))), coro, loop=self, name=name, context=context)
        # Keep each task, because the garbage collector must not run the `finally` blocks of a dead process.
        self._tasks[task] = not getattr(coro, "__qualname__", "").startswith("Link.")
        return task

    def get_task_factory(self) -> None:
        return None

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        self._on_error(f"{self.name}: {context['message']}", context.get("exception"))

    get_debug = staticmethod(bool)  # Each handle and future calls it, and `bool()` is the fastest way to say False.

    def is_running(self) -> bool:
        return True

    def is_closed(self) -> bool:
        return False

    def close(self) -> None:
        """Do nothing: `end` does the work."""

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        """Do nothing: the timer stays in the queue, and is skipped."""

    def wake[T](self, event: Callable[[T], None], argument: T) -> None:
        """Call `event` from the world's queue. An idle loop then runs the resulting callbacks at once."""
        if self._is_scheduled or self.is_paused or self.is_dead:
            event(argument)
        else:
            self._is_scheduled = True
            event(argument)
            self._iterate(None, None)

    def _enqueue(self, handle: asyncio.Handle) -> None:
        if not handle.cancelled():
            self._ready.append(handle)
            self._schedule_iteration()

    def _schedule_iteration(self) -> None:
        if not (self._is_scheduled or self.is_paused or self.is_dead):
            self._is_scheduled = True
            self.world.at(self.world.now_us + _ITERATION_US, self._iterate)

    def _resume(self, _first: None, _second: None) -> None:
        if self.world.now_us >= self.paused_until_us:  # This may be the timer of an earlier pause.
            self.is_paused = False
            self._schedule_iteration()

    def _iterate(self, _first: None, _second: None) -> None:
        self._is_scheduled, ready = False, self._ready
        asyncio._set_running_loop(self)
        try:
            for _ in range(len(ready)):
                if self.is_paused or self.is_dead:
                    break
                if not (handle := ready.popleft()).cancelled():
                    callback = None if self._fault is None else handle._callback  # type: ignore[attr-defined]
                    handle._run()
                    if callback is not None:
                        self.took(CALLBACK)
                        if (
                            isinstance(owner := getattr(callback, "__self__", None), asyncio.Task)
                            and self._tasks[owner]
                        ):
                            self.took(AWAIT)
        finally:
            asyncio._set_running_loop(None)


def running() -> object:
    """Return the running event loop, or the process of the calling thread, or None."""
    return asyncio._get_running_loop() or getattr(THIS_THREAD, "process", None)


def current() -> Process:
    """Return the process whose code is running."""
    loop = running()
    assert isinstance(loop, Process)
    return loop
