"""An event loop in a separate thread, for callers in other threads. When the loop ends, waiting callers get an
error."""

import asyncio
import contextlib
import queue
import selectors
import sys
import threading
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import Future, InvalidStateError, ThreadPoolExecutor
from typing import Any, Final

from quorumcache.client.sandbox import current_sandbox
from quorumcache.client.sync.greenlets import new_green_loop, own_running_loop
from quorumcache.client.sync.uwsgi import SleepingSelector, is_uwsgi_master
from quorumcache.driver.blocking.runner import closed_meanwhile
from quorumcache.driver.runtime.connection import Connection
from quorumcache.driver.runtime.process import (
    are_threads_green,
    for_threads,
    leave_to_parent,
    let_greenlets_run,
    may_let_greenlets_run,
    this_process,
)
from quorumcache.errors import Misuse

#: How long `end` waits for the thread. The wait has a limit because an application's function may block the loop.
END_S_MAX: Final = 5.0


class _Own:
    """The part of a `LoopThread` that belongs to one process. A fork copies no threads, and may copy a held lock."""

    def __init__(self) -> None:
        # Reentrant, because a signal's handler may call too.
        self.gate = threading.RLock()
        self.loop: asyncio.AbstractEventLoop | None = None
        self.thread: threading.Thread | None = None
        self.sleeping: SleepingSelector | None = None
        #: The calls that have not ended, and the error that has ended the thread.
        self.waiting: set[Future[Any] | _Call[Any]] = set()
        self.crash: BaseException | None = None

    def waking[T](self, schedule: Callable[[], T]) -> T:
        """Call `schedule`, which gives the loop a call, and make sure that the loop runs."""
        return schedule() if self.sleeping is None else self.sleeping.waking(schedule)

    def stop(self, loop: asyncio.AbstractEventLoop) -> None:
        if self.sleeping is not None:
            self.sleeping.may_sleep = False
        self.waking(lambda: loop.call_soon_threadsafe(loop.stop))

    def running_loop(self) -> asyncio.AbstractEventLoop:
        if self.loop is None:
            if are_threads_green():
                loop = new_green_loop()
            elif is_uwsgi_master():
                self.sleeping = SleepingSelector()
                loop = self.sleeping.loop
            elif (selector := for_threads(selectors, "DefaultSelector")) is not selectors.DefaultSelector:
                loop = asyncio.SelectorEventLoop(selector())
            else:
                loop = asyncio.new_event_loop()
            loop.set_default_executor(_Executor())
            self.thread = threading.Thread(target=self._serve, args=(loop,), name="quorumcache client", daemon=True)
            try:
                self.thread.start()
            except BaseException as error:
                # The thread may have begun or not. The next call begins another one.
                self.stop(loop)
                if isinstance(error, RuntimeError):
                    raise Misuse(
                        f"the client cannot start its thread ({error}): if the program is ending, call the client once "
                        "before that"
                    ) from error
                raise
            self.loop = loop
        return self.loop

    def _serve(self, loop: asyncio.AbstractEventLoop) -> None:
        try:
            _run_to_end(loop)
        except BaseException as error:
            with self.gate:
                self.crash = error
            for each in self.waiting.copy():
                with contextlib.suppress(InvalidStateError):  # It has just ended.
                    each.set_exception(_crashed(error))
            raise


class LoopThread:
    """The thread begins with the first call, and again with the first call in a forked process. It ends with `end`, or
    when this object is dropped."""

    def __init__(self) -> None:
        self._is_ending = False
        self._by_process: dict[int, _Own] = {}
        #: Under a test: the event loop of the nodes, in which a blocking call would keep them from answering.
        self._nodes_loop: asyncio.AbstractEventLoop | None = None

    def start_afresh(self) -> None:
        """Take calls again after `end`, because a test begins or ends."""
        if self._is_ending:
            self._is_ending = False
            self._by_process = {}
        if (sandbox := current_sandbox()) is not None:
            sandbox.kept.append(self)
        self._nodes_loop = None if sandbox is None else sandbox.nodes_loop

    @property
    def _own(self) -> _Own:
        process = this_process()
        return self._by_process.get(process) or self._by_process.setdefault(process, _Own())

    def submit[T](self, coroutine: Coroutine[Any, Any, T]) -> Future[T]:
        """Start `coroutine` in the loop. Raises Misuse if the loop has ended, or if the caller is the loop's own
        thread."""
        own = self._own
        with own.gate:
            loop = self._loop_for(own, coroutine)
            future = own.waking(lambda: asyncio.run_coroutine_threadsafe(self._explaining_close(coroutine), loop))
            own.waiting.add(future)
        future.add_done_callback(own.waiting.discard)
        return future

    def run[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run `coroutine` in the loop, and return its result. An interrupt of the caller cancels it."""
        if self._nodes_loop is not None and asyncio._get_running_loop() is self._nodes_loop:
            coroutine.close()
            raise Misuse("a blocking call would stop the nodes of quorumcache_cluster: use quorumcache_sync_cluster")
        own = self._own
        call = _Call(coroutine)
        try:
            with own.gate:
                loop = self._loop_for(own, coroutine)
                own.waiting.add(call)
                own.waking(lambda: loop.call_soon_threadsafe(call.begin))
            while may_let_greenlets_run() and call.ended.locked():
                let_greenlets_run()
            call.ended.acquire()
        except BaseException:
            if own.loop is not None:
                with contextlib.suppress(RuntimeError):  # The loop has ended, and the call with it.
                    own.loop.call_soon_threadsafe(call.cancel)
            raise
        finally:
            own.waiting.discard(call)
        if own.sleeping is not None:
            own.sleeping.await_sleep(despite_tasks=False)  # A lock's renewal would not end.
        if self._is_ending and isinstance(call.error, asyncio.CancelledError):
            raise closed_meanwhile()
        return call.result()

    @contextlib.contextmanager
    def asleep_afterwards(self) -> Iterator[None]:
        """In uWSGI's master, wait after the block for the work that it has left, such as the store of a result."""
        own = self._own
        was_idle = own.sleeping is None or not own.sleeping.has_tasks
        try:
            yield
        finally:
            if own.sleeping is not None:
                own.sleeping.await_sleep(despite_tasks=was_idle)

    def end(self, last: Callable[[], Coroutine[Any, Any, None]] | None = None) -> None:
        """Run `last`, then end all tasks that are left, and the thread. A second caller waits for the first. If the
        thread never began in this process, there is nothing to run or end."""
        own = self._own
        with own.gate:
            loop, thread = own.loop, own.thread
            is_running = loop is not None and own.crash is None and not sys.is_finalizing()
            closing = self.submit(last()) if last is not None and is_running and not self._is_ending else None
            is_first = not self._is_ending
            self._is_ending = True
        if loop is None or thread is None or not is_running:
            return
        try:
            if closing is not None:
                closing.result()
        finally:
            if is_first:
                own.stop(loop)
            thread.join(END_S_MAX)

    def __del__(self) -> None:
        if sys.is_finalizing():
            return
        for process, own in self._by_process.items():
            if process != this_process():
                leave_to_parent(own)
            elif own.loop is not None and not self._is_ending:
                own.stop(own.loop)

    # --- internals ---

    def _loop_for(self, own: _Own, coroutine: Coroutine[Any, Any, Any]) -> asyncio.AbstractEventLoop:
        """Return the running loop. If it cannot take `coroutine`, close that and raise Misuse."""
        try:
            if own.loop is not None and asyncio._get_running_loop() is own.loop:
                raise Misuse("a blocking call from the client's own loop would never end: use Client there")
            if self._is_ending:
                raise Misuse("this client is closed")
            if own.crash is not None:
                raise _crashed(own.crash)
            if sys.is_finalizing():
                raise Misuse("Python has stopped the client's thread: call the client from atexit, not from __del__")
            return own.running_loop()
        except BaseException:
            coroutine.close()
            raise

    async def _explaining_close[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        try:
            return await coroutine
        except (Exception, asyncio.CancelledError) as error:
            is_cancelled = isinstance(error, asyncio.CancelledError)
            if is_cancelled and not self._is_ending:
                raise
            task = asyncio.current_task()
            assert task is not None
            # A caller that has cancelled its call never takes the error, and asyncio would log that.
            task.add_done_callback(asyncio.Task.exception)
            if is_cancelled:
                raise closed_meanwhile() from None
            raise


def thread_for(connection: Connection) -> LoopThread:
    """Return the thread for a blocking client of `connection`."""
    thread = LoopThread()
    if connection.restarts is not None:
        thread.start_afresh()
        connection.on_restart(thread.start_afresh)
    return thread


def _crashed(error: BaseException) -> Misuse:
    return Misuse(f"the client's thread has died of {error!r}: restart the program. A write may have taken effect")


class _Call[T]:
    """A coroutine for which another thread waits.

    The caller shares no lock with the loop, as it would in a `concurrent.futures.Future`. An interrupt could leave such
    a lock held, and the loop would stand still.
    """

    __slots__ = ("_coroutine", "_task", "_value", "ended", "error")
    _value: T

    def __init__(self, coroutine: Coroutine[Any, Any, T]) -> None:
        self._coroutine = coroutine
        self._task: asyncio.Task[None] | None = None
        self.error: BaseException | None = None
        #: Held until the coroutine has ended.
        self.ended = threading.Lock()
        self.ended.acquire()

    def begin(self) -> None:
        self._task = asyncio.get_running_loop().create_task(self._run())
        self._task.add_done_callback(self._end)

    def cancel(self) -> None:
        if self._task is not None:
            self._task.cancel()

    def set_exception(self, error: BaseException) -> None:
        """End the wait, because the loop will never run again."""
        if self._task is None or not self._task.done() or self._task.cancelled():
            self.error = error
        if self.ended.locked():
            self.ended.release()

    def result(self) -> T:
        if self.error is None:
            return self._value
        try:
            raise self.error
        finally:
            self.error = None  # The traceback leads back to this object.

    async def _run(self) -> None:
        try:
            self._value = await self._coroutine
        except BaseException as error:  # noqa: BLE001 - the caller raises it. SystemExit would end the loop here
            self.error = error

    def _end(self, task: asyncio.Task[None]) -> None:
        if task.cancelled():  # It has never begun.
            self._coroutine.close()
            self.error = asyncio.CancelledError()
        self.ended.release()


class _Executor(ThreadPoolExecutor):
    """Runs the loop's blocking work, such as looking up a host name, also while the functions of `atexit` run."""

    def __init__(self) -> None:
        super().__init__(thread_name_prefix="quorumcache")
        self._work_queue = for_threads(queue, "SimpleQueue")()

    def submit[**P, T](self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        try:
            return super().submit(function, *args, **kwargs)
        except RuntimeError as refusal:
            if "after interpreter shutdown" not in str(refusal):
                raise
        future: Future[T] = Future()

        def work() -> None:
            if future.set_running_or_notify_cancel():
                try:
                    future.set_result(function(*args, **kwargs))
                except BaseException as error:  # noqa: BLE001 - the future's caller raises it
                    future.set_exception(error)

        try:
            threading.Thread(target=work, name="quorumcache at exit", daemon=True).start()
        except RuntimeError:  # No thread can start.
            work()
        return future


def _run_to_end(loop: asyncio.AbstractEventLoop) -> None:
    with own_running_loop() if are_threads_green() else contextlib.nullcontext():
        loop.run_forever()
        while left := asyncio.all_tasks(loop):
            for task in left:
                task.cancel()
            loop.run_until_complete(asyncio.wait(left))
        loop.close()
