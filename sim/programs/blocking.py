"""Lets `SyncClient` and the backends of web frameworks run in a simulated program.

A `SyncClient` uses the program's loop in place of its own thread. All its calls run there, because the blocking driver
needs real sockets.
"""

import asyncio
import math
from collections import UserDict, defaultdict, deque
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import Future
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import Context, copy_context
from functools import partial
from operator import setitem
from types import SimpleNamespace
from typing import Any

from quorumcache.client.outbox.couriers import Couriers
from quorumcache.client.sync import caller_thread, client
from quorumcache.client.sync.loop_thread import LoopThread
from quorumcache.driver.blocking import keeper as keepers
from quorumcache.driver.blocking.runner import closed_meanwhile
from quorumcache.driver.runtime import process
from quorumcache.driver.runtime.connection import Connection
from quorumcache.errors import Misuse
from quorumcache.frameworks import clients
from quorumcache.frameworks.backend import Backend
from quorumcache.frameworks.entries import Entries
from quorumcache.testing.redirect import Redirect
from quorumcache.wire.keys import SigningKey
from sim.base.patches import Patches
from sim.machines.outbox_files import simulate_outboxes
from sim.programs.loop import RUNNING_CLIENT, RUNNING_LIFE, Life, ProgramLoop
from sim.programs.places import BLOCKED_LINES, calling_lines
from sim.programs.simulation import Simulation


def simulate_blocking_clients(patches: Patches, simulation: Simulation) -> None:
    """Connect each `SyncClient` and each backend with `simulation`, until `patches` is undone."""
    loop = simulation.loop
    cluster = simulation.cluster

    def entries_of(backend: Backend) -> Entries:
        """Keep nothing in the backend, because a framework keeps it for longer than a run or a process."""
        options = backend._client_options | {"cluster": cluster.signed, "agent": None}
        if not isinstance(options.get("key"), SigningKey):
            options["key"] = cluster._key_of("default")
        return clients.entries_for(options)

    patches.wrap(client, "thread_for", lambda real: lambda x: _LoopThread(loop) if x.restarts is None else real(x))
    patches.set(keepers, "LONE_CALLS_MIN", math.inf)
    patches.set(caller_thread, "queue", SimpleNamespace(SimpleQueue=partial(_Jobs, loop)))
    patches.set(process, "os", SimpleNamespace(getpid=lambda: loop.number))  # Threads and loop are one process.
    patches.set(clients, "_shared", _OfEachLife())
    patches.set(Backend, "_entries", property(entries_of))
    patches.add(Backend, "_opened", property(entries_of, lambda backend, _: vars(backend).update(_opened=None)))
    simulate_outboxes(patches, lambda: life.on_death if (life := RUNNING_LIFE.get()) else loop.on_end)


class SimulatedRedirect(Redirect):
    """Gives the simulated cluster to the clients of the environment. Each `sim.process` has its own connections."""

    def __init__(self, simulation: Simulation) -> None:
        super().__init__(simulation.cluster.signed, simulation.cluster.writers)
        self._simulation = simulation

    def separate_processes(self, patches: Patches) -> None:
        """Let each simulated process start afresh with such a client, as a fork would."""
        loop = self._simulation.loop
        kept = self.sandbox.kept
        threads: dict[tuple[LoopThread, Life | None], _LoopThread] = {}

        def of_process(name: str, real: Callable[..., Any]) -> Callable[..., Any]:
            def call(thread: LoopThread, *arguments: Any) -> Any:
                if thread not in kept:
                    return real(thread, *arguments)
                return getattr(threads.setdefault((thread, RUNNING_LIFE.get()), _LoopThread(loop)), name)(*arguments)

            return call

        def open_again(connection: Connection) -> None:
            connection._is_closed = False
            connection._reset(connection.engine.renewed())

        def deliver_again(couriers: Couriers) -> None:
            couriers._couriers, couriers.directories, couriers._is_closed = {}, {}, False

        for name in ("submit", "run", "end"):
            patches.wrap(LoopThread, name, partial(of_process, name))
        with self._leaving_no_trace():
            names = set(vars(self.sandbox.connection(None, (1, 1), False))) - {"restarts"}
        self._separate(patches, Connection, names, lambda each: vars(each).get("restarts") is not None, open_again)
        names = {"_couriers", "directories", "_is_closed"}
        self._separate(patches, Couriers, names, lambda each: bool(vars(each).get("_sandbox")), deliver_again)

    def _separate[T](
        self,
        patches: Patches,
        kind: type[T],
        names: set[str],
        follows: Callable[[T], bool],
        start_afresh: Callable[[T], None],
    ) -> None:
        """Give each process its own attributes `names` of the objects of class `kind` that `follows` accepts."""
        states: dict[tuple[T, Life | None], dict[str, Any]] = {}

        def state_of(each: T) -> dict[str, Any]:
            if not follows(each):
                return vars(each)
            if (own := (each, RUNNING_LIFE.get())) not in states:
                states[own] = dict(vars(each))
                start_afresh(each)
            return states[own]

        for name in names:
            read, write = lambda x, name=name: state_of(x)[name], lambda x, new, n=name: setitem(state_of(x), n, new)
            patches.add(kind, name, property(read, write))

    def _restart_all(self) -> None:
        with self._leaving_no_trace():
            super()._restart_all()

    @contextmanager
    def _leaving_no_trace(self) -> Iterator[None]:
        """Undo the random draws of the block, because a seed must not depend on the clients that happen to exist."""
        state = (draw := self._simulation.product_draw).getstate()
        yield
        draw.setstate(state)

    def _write_files(self) -> dict[str, str]:
        """Write nothing, because no real process can reach the cluster."""
        return {}

    def _close_clients(self) -> None:
        """Do nothing, because the simulation has ended them."""


class _LoopThread:
    """Stands in for `LoopThread`."""

    def __init__(self, loop: ProgramLoop) -> None:
        self._loop = loop
        self._has_begun = self._is_ending = False
        #: The tasks that are running, in the order of their start.
        self._tasks: dict[asyncio.Task[Any], None] = {}

    def submit[T](self, coroutine: Coroutine[Any, Any, T]) -> Future[T]:
        return self._start(coroutine, copy_context())

    def asleep_afterwards(self) -> AbstractContextManager[None]:
        return nullcontext()

    def run[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        try:
            worker = self._loop.calling_worker()
            if worker.loop is self._loop and self._loop.is_over:
                raise asyncio.CancelledError  # An ordinary error might only make the thread try again.
        except BaseException:
            coroutine.close()
            raise
        future = self._start(coroutine, context := copy_context())
        future.add_done_callback(lambda _: worker.step())
        worker.wait_until(future.done)
        RUNNING_CLIENT.set(context.get(RUNNING_CLIENT, ""))  # A pause of this client stops the thread too.
        return future.result()

    def end(self, last: Callable[[], Coroutine[Any, Any, None]] | None = None) -> None:
        try:
            if last is not None and self._has_begun and not (self._is_ending or self._loop.is_over):
                self.run(last())
        finally:
            self._is_ending = True
            for task in list(self._tasks):
                task.cancel()

    def _start[T](self, coroutine: Coroutine[Any, Any, T], context: Context) -> Future[T]:
        if self._is_ending or self._loop.is_over:
            coroutine.close()
            raise Misuse("this client is closed" if self._is_ending else "this client belongs to a run that has ended")
        context.run(BLOCKED_LINES.set, calling_lines())
        future = Future[T]()
        task = self._loop.create_task(coroutine, context=context)
        self._has_begun, self._tasks[task] = True, None
        task.add_done_callback(partial(self._settle, future), context=context)
        future.add_done_callback(lambda _: future.cancelled() and task.cancel())
        return future

    def _settle[T](self, future: Future[T], task: asyncio.Task[T]) -> None:
        del self._tasks[task]
        if future.cancelled():
            return
        if task.cancelled():
            future.set_exception(closed_meanwhile() if self._is_ending else asyncio.CancelledError())
        elif (error := task.exception()) is not None:
            future.set_exception(error)
        else:
            future.set_result(task.result())


class _Jobs:
    """Stands in for the queue at which a thread waits until its loader is needed."""

    def __init__(self, loop: ProgramLoop) -> None:
        self._worker = loop.calling_worker()
        self._jobs: deque[object] = deque()

    def put(self, job: object) -> None:
        self._jobs.append(job)
        self._worker.loop.call_soon(self._worker.step)

    def get(self) -> object:
        self._worker.wait_until(lambda: bool(self._jobs))
        return self._jobs.popleft()


class _OfEachLife(UserDict[Any, Any]):
    """A dict of which each `sim.process` has its own, until it is killed."""

    def __init__(self) -> None:
        self._dicts: defaultdict[Life | None, dict[Any, Any]] = defaultdict(dict)

    @property
    def data(self) -> dict[Any, Any]:  # type: ignore[override]
        return self._dicts[RUNNING_LIFE.get()]
