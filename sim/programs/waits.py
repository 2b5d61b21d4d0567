"""Locks and pools for the threads of a simulated program, which wait on virtual time.

Python builds each event, condition, semaphore, barrier, queue and future from plain locks.
"""

import _thread
import asyncio
import sys
import threading
import traceback
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import copy_context
from functools import partial
from typing import Any, Final

from sim.machines.threads import running_worker
from sim.programs.loop import RUNNING_CLIENT, RUNNING_LIFE, ProgramLoop, program_loop

REAL_LOCKS: Final = (type(threading.Lock()), type(threading.RLock()))


class _Waiters:
    """The threads that wait for a change of one thing."""

    def __init__(self) -> None:
        self._wakers: list[Callable[[], object]] = []

    def wait(self, loop: ProgramLoop, is_over: Callable[[], bool], timeout_s: float = -1) -> bool:
        """Wait until `is_over`, and return whether it is. A negative timeout is none."""
        if is_over():
            return True
        worker = loop.calling_worker()
        # In its own context, a thread stays asleep while its client is paused or its process is dead.
        self._wakers.append(waker := partial(loop.call_soon, worker.step, context=copy_context()))
        try:
            if timeout_s < 0:
                worker.wait_until(is_over)
            else:
                worker.sleep(timeout_s, is_over)
        finally:
            self._wakers.remove(waker)
        return is_over()

    def wake(self) -> None:
        """Let each thread look again."""
        for waker in self._wakers:
            waker()


class VirtualLock:
    """Stands in for `threading.Lock`, or for the lock `real`. It still works after the run."""

    def __init__(self, real: Any = None) -> None:
        self._real = real or _thread.allocate_lock()
        self._waiters = _Waiters()

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        """Take the lock, and return whether that has worked."""
        loop = program_loop() if blocking and timeout else None
        if loop is None or _is_for_notebook():
            return bool(self._real.acquire(blocking, timeout))
        return self._waiters.wait(loop, self._is_free, timeout) and self._real.acquire()

    def _is_free(self) -> bool:
        if is_free := bool(self._real.acquire(False)):
            self._real.release()
        return is_free

    def release(self) -> None:
        """Give the lock back."""
        self._real.release()
        self._waiters.wake()

    __enter__ = acquire

    def __exit__(self, *_error: object) -> None:
        self.release()

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_real"), name)


def _is_for_notebook() -> bool:
    """Return whether Jupyter wants the lock. When a program prints, Jupyter waits for a real thread of its own."""
    modules = (frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_stack(sys._getframe()))
    return next((name for name in modules if name not in (__name__, "threading")), "").startswith("ipykernel.")


class _Job(Future[Any]):
    """A job of a pool. It notes whether the program has asked for its outcome, or has given it up."""

    is_read = False

    def result(self, timeout: float | None = None) -> Any:
        self.is_read = True
        return super().result(timeout)

    def exception(self, timeout: float | None = None) -> BaseException | None:
        self.is_read = True
        return super().exception(timeout)

    def cancel(self) -> bool:
        self.is_read = True  # `map` cancels its other jobs when it raises the error of one.
        return super().cancel()


class Pool:
    """Does the jobs of a `ThreadPoolExecutor` in their order, with at most as many threads as that has."""

    def __init__(self, loop: ProgramLoop, executor: ThreadPoolExecutor) -> None:
        self._loop = loop
        self._executor = executor
        self._jobs: deque[tuple[_Job, Callable[[], object]]] = deque()
        self._errors: dict[_Job, BaseException] = {}
        self._threads_count = self._busy_count = 0
        self._is_shut = False
        self._waiters = _Waiters()

    @staticmethod
    def of(loop: ProgramLoop, executor: ThreadPoolExecutor) -> Pool:
        """Return the pool of the running `sim.process`. The executor stays unused, so it may outlast a run."""
        pool: Pool = loop.pools.setdefault((executor, RUNNING_LIFE.get()), Pool(loop, executor))
        return pool

    @property
    def unread_errors(self) -> list[BaseException]:
        """The errors of the jobs whose outcome the program has not asked for."""
        return [error for job, error in self._errors.items() if not job.is_read]

    def submit(self, function: Callable[..., Any], /, *arguments: Any, **options: Any) -> Future[Any]:
        """Do `ThreadPoolExecutor.submit`."""
        if self._is_shut or self._executor._shutdown:
            raise RuntimeError("cannot schedule new futures after shutdown")
        self._jobs.append((future := _Job(), partial(function, *arguments, **options)))
        if self._threads_count < min(self._executor._max_workers, self._busy_count + len(self._jobs)):
            self._threads_count += 1
            start_thread(self._loop, self._work)
        self._waiters.wake()
        return future

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Do `ThreadPoolExecutor.shutdown`. The event loop does not wait, because the jobs need it."""
        self._is_shut = True
        while cancel_futures and self._jobs:
            self._jobs.popleft()[0].cancel()
        self._waiters.wake()
        if wait and running_worker() is not None and not self._loop.is_over:
            self._waiters.wait(self._loop, lambda: not self._busy_count and all(job.done() for job, _ in self._jobs))

    def _work(self) -> None:
        self._executor._create_worker_context().initialize()
        while self._waiters.wait(self._loop, lambda: bool(self._jobs) or self._is_shut) and self._jobs:
            future, job = self._jobs.popleft()
            if self._loop.is_over or not future.set_running_or_notify_cancel():
                continue
            self._busy_count += 1
            try:
                result = job()
            except BaseException as error:  # noqa: BLE001 - the future takes it
                self._errors[future] = error
                future.set_exception(error)
            else:
                future.set_result(result)
            self._busy_count -= 1
            RUNNING_CLIENT.set("")  # An idle thread belongs to no client.
            self._waiters.wake()


def start_thread(loop: ProgramLoop, function: Callable[[], object]) -> None:
    """Run `function` in a thread for which nobody waits. Its error fails the run."""
    loop.run_in_thread(function).add_done_callback(asyncio.Future.result)


def start_for_anyio(loop: ProgramLoop, thread: Any) -> None:
    """Run a thread of AnyIO, as for a plain handler of FastAPI.

    It ends after one job. Otherwise AnyIO would give the thread of a killed `sim.process` the jobs of others.
    """
    if hasattr(thread, "stop"):  # Before AnyIO 4.17, each event loop has its own threads.
        thread.queue.task_done = thread.stop
    else:
        thread.pool.workers.discard(thread)
        thread.pool = type(thread.pool)()
        thread.queue.task_done = lambda: thread.queue.put_nowait(None)
    start_thread(loop, thread.run)


def is_of_anyio(thread: threading.Thread) -> bool:
    """Return whether `thread` is a worker of AnyIO."""
    return (type(thread).__module__, type(thread).__name__) == ("anyio._backends._asyncio", "WorkerThread")
