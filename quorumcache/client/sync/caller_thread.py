"""Runs a blocking loader in the thread of its caller, while the client's loop does the rest.

So the loader can use objects of its thread, such as database connections, and can call the client.
"""

import asyncio
import contextlib
import queue
import threading
from collections.abc import Awaitable, Callable, Coroutine
from concurrent.futures import Future
from contextvars import Context, copy_context
from typing import Any

from quorumcache.driver.loaders.single_flight import Abandoned, leave_inherited_calls
from quorumcache.driver.runtime.process import for_threads, let_greenlets_run, may_let_greenlets_run
from quorumcache.driver.values.interrupts import is_time_limit

Ask = Callable[[Callable[..., Awaitable[Any]]], Coroutine[Any, Any, Any]]
_Job = tuple["asyncio.Future[Any]", Context, tuple[Any, ...]]
Submit = Callable[[Coroutine[Any, Any, Any]], "Future[Any]"]


def run_with_blocking_loader(ask: Ask, loader: Callable[..., Any], submit: Submit) -> Any:
    """Run `ask(load)` in the client's loop, and return its result. Awaiting `load()` runs `loader` in this thread.

    The loader cannot be interrupted.
    """
    leave_inherited_calls()
    jobs: queue.SimpleQueue[_Job | None] = for_threads(queue, "SimpleQueue")()
    requested: list[asyncio.Future[Any]] = []
    is_gone = threading.Event()

    async def load(*arguments: Any) -> Any:
        job: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        requested.append(job)
        if is_gone.is_set():  # Check after appending: the thread first sets the flag, then reads the list.
            job.cancel()
            raise _interrupted()
        # The context tells `SingleFlight` which shared calls have led to this loader.
        jobs.put((job, copy_context(), arguments))
        return await job

    def next_job() -> _Job | None:
        while may_let_greenlets_run() and jobs.empty():
            let_greenlets_run()
        return jobs.get()

    asked = None
    try:
        asked = submit(ask(load))
        asked.add_done_callback(lambda _: jobs.put(None))
        while (job := next_job()) is not None:
            _work(job, loader)
        return asked.result()
    except BaseException:
        # This thread was interrupted. Other callers may be waiting for its loader.
        is_gone.set()
        if asked is not None:
            asked.cancel()
        for left in requested:
            _report(left, None, _interrupted())
        raise


def _interrupted() -> Abandoned:
    return Abandoned("the loader's thread was interrupted: try again")


def _work(requested: _Job, loader: Callable[..., Any]) -> None:
    job, context, arguments = requested
    if job.cancelled():
        return
    try:
        value = context.run(loader, *arguments)
    except Exception as error:
        if is_time_limit(error):  # Like KeyboardInterrupt, it is meant only for this thread.
            raise
        _report(job, None, error)
    else:
        _report(job, value, None)


def _report(job: asyncio.Future[Any], value: Any, error: Exception | None) -> None:
    with contextlib.suppress(RuntimeError):  # The client was closed meanwhile: nobody waits for it.
        job.get_loop().call_soon_threadsafe(_settle, job, value, error)


def _settle(job: asyncio.Future[Any], value: Any, error: Exception | None) -> None:
    if job.done():
        return
    if isinstance(error, StopIteration):
        error = RuntimeError("the loader raised StopIteration")  # A future refuses StopIteration.
    if error is not None:
        job.set_exception(error)
    else:
        job.set_result(value)
