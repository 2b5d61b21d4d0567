"""One run of a loader: where it runs, and when it has to end.

A run belongs to the caller that began it, because the loader may use that caller's database session. If the caller
leaves, the run is abandoned, and the caller stays until the loader has ended. Only a background run outlives it.
A loader in a thread cannot be stopped. Its run goes on as a late run, and stores its result.
"""

import asyncio
import inspect
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Hashable
from concurrent.futures import Executor, Future
from contextlib import asynccontextmanager, nullcontext
from contextvars import copy_context
from functools import partial
from typing import Any, NamedTuple

from quorumcache.driver.loaders.single_flight import KEEP_S_MAX, Abandoned, SharedCall
from quorumcache.driver.namespace.operations import Operations
from quorumcache.driver.runtime.outlast import outlast
from quorumcache.errors import DeadlineExceeded, Misuse

Loader = Callable[[], Awaitable[Any]] | Callable[[], Any]


class BlockingLoader(NamedTuple):
    """A loader that needs a thread. Awaiting `in_caller()` runs it in the thread of a `SyncClient`'s caller."""

    function: Callable[[], Any]
    in_caller: Loader | None = None


class LoaderRun:
    """Begins `work(run)` as the shared call for `key`. That work calls `load` at most once."""

    def __init__(
        self,
        operations: Operations,
        key: Hashable,
        loader: Loader | BlockingLoader,
        work: Callable[[LoaderRun], Awaitable[bytes | None]],
    ) -> None:
        self._operations = operations
        self._key = key
        self._loader = loader
        self._loads = operations.engine.loads
        self._limit = operations.connection.loader_limit
        self._is_background = self._has_loaded = False
        self._timeout_s: float | None = None
        #: Set while the loader is a blocking function. Tries to stop it, and returns whether that has worked.
        self._stop_blocking: Callable[[], bool] | None = None
        #: Each is done when a part of the loader has ended: its coroutine, or its thread.
        self._parts: list[asyncio.Future[Any]] = []
        self.call: SharedCall[bytes | None] = self._loads.begin(key, lambda _: self._start(work))

    async def _start(self, work: Callable[[LoaderRun], Awaitable[bytes | None]]) -> bytes | None:
        if not hasattr(self, "call"):  # An eager task begins before its caller has set the run up.
            await asyncio.sleep(0)
        try:
            return await work(self)
        except Exception as error:
            if self.call.is_late and not isinstance(error, Abandoned):
                self._limit.note_hidden(self.call, error)
            raise

    def detach(self, timeout_s: float | None, *, takes_place: bool = True) -> None:
        """Make this a background run, whose loader may take `timeout_s`."""
        self._is_background = True
        self._timeout_s = timeout_s
        if takes_place:
            self._limit.background.add(self)
            self.call.task.add_done_callback(self._free_place)

    async def wait(self) -> bytes | None:
        """Return the run's result to the caller that began it."""
        try:
            return await self._loads.join(self.call)
        except Exception, asyncio.CancelledError:
            if not self._is_background and not self._has_loaded:
                self._give_up()
                await self._outlast_loader()
            raise

    async def load(self) -> Any:
        """Run the loader, and return its result. Raises Misuse for a generator."""
        loop = asyncio.get_running_loop()
        trace = self._operations.settings.trace
        timer = None if self._timeout_s is None else loop.call_later(self._timeout_s, self._end_overdue)
        self._parts.append(ended := loop.create_future())
        try:
            with nullcontext(None) if trace is None else trace.operation("load", self._operations.namespace, 1) as end:
                value = self._call_loader()
                while inspect.isawaitable(value):  # A function that ran in a thread may return another awaitable.
                    value = await value
                    self._stop_blocking = None
                    if self.call.is_late and inspect.iscoroutine(value):
                        value.close()
                        raise Abandoned("the loader's time is over: try again")
                if end is not None:
                    end("loaded")
        finally:
            ended.set_result(None)
            if timer is not None:
                timer.cancel()
        self._has_loaded = True
        if inspect.isgenerator(value) or inspect.isasyncgen(value):
            raise Misuse("the loader gave a generator: it can be used once only, so let it return a list")
        return value

    def _call_loader(self) -> Any:
        loader = self._loader
        if not isinstance(loader, BlockingLoader):
            return loader()
        self.call.hold()
        if loader.in_caller is None or self._is_background:
            return self._in_thread(loader.function)
        self._stop_blocking = lambda: False
        return loader.in_caller()

    async def _in_thread(self, function: Callable[[], Any]) -> Any:
        may_hang = self._is_background or self._loads.late(self._key)
        job = Future[Any]()
        executor = _DaemonThreads() if may_hang else None
        thread = asyncio.get_running_loop().run_in_executor(executor, copy_context().run, _work, job, function)
        self._parts.append(thread)
        self._stop_blocking = job.cancel
        try:
            await asyncio.shield(thread)
        finally:
            if job.cancel():  # It still waits for a thread, and will never begin.
                thread.cancel()
        return job.result()

    def _give_up(self) -> None:
        if self._stop_blocking is None or self._stop_blocking():
            self._loads.abandon(self._key, self.call)
        else:
            self._loads.make_late(self._key, self.call)

    async def _outlast_loader(self) -> None:
        await outlast(self._parts, lambda: self.call.is_late or self._parts[0].done() or self.call.task.cancel())
        if self.call.is_late:  # The caller's next call should find the result.
            await asyncio.wait([self.call.task], timeout=KEEP_S_MAX)

    def _end_overdue(self) -> None:
        self._limit.note_hidden(self.call, DeadlineExceeded(f"the loader took longer than {self._timeout_s:g} s"))
        self._give_up()

    def _free_place(self, _ended: object) -> None:
        if running := [part for part in self._parts if not part.done()]:  # A thread cannot be cancelled.
            running[0].add_done_callback(self._free_place)
        else:
            self._limit.background.discard(self)


@asynccontextmanager
async def loader_in_this_loop(loader: Callable[[], Awaitable[Any]]) -> AsyncIterator[Loader]:
    """Yield a loader for a client in another event loop. It runs `loader` in this loop, and only within the block."""
    loop = asyncio.get_running_loop()
    has_left = False
    tasks: list[asyncio.Future[Any]] = []

    async def load() -> Any:
        if has_left:
            raise Abandoned("the loader's caller has left: try again")
        tasks.append(asyncio.ensure_future(loader()))
        return await tasks[0]

    try:
        yield lambda: asyncio.wrap_future(asyncio.run_coroutine_threadsafe(load(), loop))
    finally:
        has_left = True
        await outlast(tasks, lambda: tasks[0].cancel())  # The other loop cancels it when it abandons the run.


class _DaemonThreads(Executor):
    """Gives each job a thread. In a pool, hung loaders would delay other jobs, and keep the program from exiting."""

    def submit[**P, T](self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        job = Future[T]()
        work = partial(_work, job, partial(function, *args, **kwargs))
        threading.Thread(target=work, name="quorumcache loader", daemon=True).start()
        return job


def _work[T](job: Future[T], function: Callable[[], T]) -> None:
    if job.set_running_or_notify_cancel():
        try:
            job.set_result(function())
        except Exception as error:  # noqa: BLE001 - the run raises it
            job.set_exception(error)
        except BaseException as error:  # noqa: BLE001 - SystemExit would end the client's event loop
            job.set_exception(RuntimeError(f"the loader raised {error!r}"))
