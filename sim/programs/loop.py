"""The event loop of a user's program.

All clients share it, as with a `LocalCluster`. Yet one client can pause as if it had its own process: each callback
belongs to the client that its task has called last. In the same way, a callback belongs to the `sim.process` that has
led to it, and dies with that.
"""

import asyncio
import math
from collections.abc import Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from contextvars import Context, ContextVar
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, NoReturn

from quorumcache.driver.runtime.engine import Engine
from sim.machines.threads import Worker, running_worker
from sim.programs.idle import IdlingProcess
from sim.programs.places import place_of
from sim.protocol.engine.effects import Doubt
from sim.protocol.settings import BadSetting

#: The name of the client to which the running code belongs.
RUNNING_CLIENT: Final = ContextVar("client", default="")
#: The `sim.process` to which the running code belongs.
RUNNING_LIFE: Final[ContextVar[Life | None]] = ContextVar("life", default=None)
_THREAD_START_S_MAX: Final = 0.002
#: The methods of an event loop that need the real machine.
_MACHINE_METHODS: Final = {
    "a real socket": (
        *("create_connection", "create_server", "create_unix_connection", "create_unix_server", "getaddrinfo"),
        *("getnameinfo", "create_datagram_endpoint", "sock_connect", "sock_accept", "sock_recv", "sock_sendall"),
    ),
    "a wait for a real file": ("add_reader", "add_writer", "connect_read_pipe", "connect_write_pipe"),
    "another process": ("subprocess_exec", "subprocess_shell"),
    "a signal": ("add_signal_handler",),
}


@dataclass(eq=False)
class Life:
    """One run of the function of a `sim.process`."""

    #: Done when the next life may begin.
    restart: asyncio.Future[None]
    #: The names of the process's clients. All lives share them, so that a client keeps its name after a kill.
    names: list[str]
    clients_count: int = 0
    is_dead: bool = False
    on_death: list[Callable[[], None]] = field(default_factory=list)


class ProgramLoop(IdlingProcess):
    """The process of the program and its clients."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.random = self.world.random("program")
        self.workers: list[Worker] = []
        #: The `Pool` of each executor in each process.
        self.pools: dict[tuple[object, Life | None], Any] = {}
        self._default_executor: object = None
        self.iterations_count = 0
        #: The first thing that could not be simulated. It ends the run, even if the program catches it.
        self.refusal: Exception | None = None
        #: The reasons why a part of the program has not been tested.
        self.doubts: list[Doubt] = []
        #: Called before the program can see a later time.
        self.on_time: Callable[[], object] = lambda: None
        #: The waiting callbacks of each paused client.
        self.paused: dict[str, list[asyncio.Handle]] = {}
        self.is_over = False
        #: The callbacks of killed processes. They run after the run, so that their tasks can be unwound.
        self._dead: list[asyncio.Handle] = []
        self._lives: dict[asyncio.Task[Any] | Worker, Life | None] = {}
        for what, names in _MACHINE_METHODS.items():
            vars(self).update(dict.fromkeys(names, partial(self.refuse, what)))

    @property
    def tasks(self) -> list[asyncio.Task[Any]]:
        """All tasks, oldest first."""
        return list(self._tasks)

    @property
    def living(self) -> list[asyncio.Task[Any] | Worker]:
        """The tasks and threads whose process has not been killed."""
        return [each for each, life in self._lives.items() if life is None or not life.is_dead]

    def tasks_of(self, life: Life) -> list[asyncio.Task[Any]]:
        """Return the tasks of one process, oldest first."""
        return [task for task in self._tasks if self._lives.get(task) is life]

    def refuse(self, what: str, /, *_arguments: object, **_options: object) -> NoReturn:
        """Raise BadSetting, because the program needs `what`."""
        self.reject(f"sim.check cannot simulate {what}. Give the program a fake for it, or use a LocalCluster")

    def reject(self, advice: str) -> NoReturn:
        """Raise BadSetting with this text, because the program breaks a rule of `check`."""
        self.abort(error := BadSetting(advice))
        raise error

    def abort(self, error: Exception) -> None:
        """End the run with an error that is not the program's failure."""
        self.refusal = self.refusal or error

    def resume(self, client: str) -> None:
        """End the pause of a client."""
        for handle in self.paused.pop(client, ()):
            self._enqueue(handle)

    def end_life(self, life: Life) -> None:
        """Run no further callback of `life`, and close its connections."""
        if not (life.is_dead or self.is_over):
            life.is_dead = True
            self._dead += filter(_is_dead, self._ready)
            # A running loop iteration has counted the callbacks. So each dead one leaves an empty one behind.
            nothing = asyncio.Handle(bool, (), self, Context())
            left = [nothing if _is_dead(handle) else handle for handle in self._ready]
            self._ready.clear()
            self._ready.extend(left)
            for callback in life.on_death:
                callback()

    def calling_worker(self) -> Worker:
        """Return the thread that wants to block. Raises BadSetting if the loop itself would block."""
        if (thread := running_worker()) is None:
            self.reject(
                "sim.check cannot simulate a blocking call in the event loop. Make it in a plain function, and give "
                "that to sim.check, sim.process or asyncio.to_thread"
            )
        return thread

    def sleep(self, seconds: float) -> None:
        """Do `time.sleep`. Outside a thread, it blocks the nodes too, as with a `LocalCluster`."""
        if seconds < 0:
            raise ValueError("sleep length must be non-negative")
        if (thread := running_worker()) is not None:
            thread.sleep(seconds)
        else:
            self.world.stall(math.ceil(seconds * 1e6))
            self.on_time()

    def create_task[T](  # type: ignore[override]
        self, coro: Coroutine[Any, Any, T], *, name: str | None = None, context: Context | None = None
    ) -> asyncio.Task[T]:
        task = super().create_task(coro, name=name, context=context)
        self._lives[task] = RUNNING_LIFE.get() if context is None else context.get(RUNNING_LIFE)
        return task

    def run_in_executor(self, executor: object, func: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:  # type: ignore[override]
        if isinstance(executor := executor or self._default_executor, ThreadPoolExecutor):
            return asyncio.wrap_future(executor.submit(func, *args), loop=self)
        return self.run_in_thread(func, *args)

    def set_default_executor(self, executor: object) -> None:
        self._default_executor = executor

    def run_in_thread(self, func: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:
        """Call `func` in a thread of its own, and return a future for its result."""
        future = self.create_future()
        context = Context()
        context.run(RUNNING_LIFE.set, RUNNING_LIFE.get())
        self.workers.append(worker := Worker(future, partial(context.run, func, *args), self._refuse_blocked))
        self._lives[worker] = RUNNING_LIFE.get()
        self.call_later(self.random.uniform(0, _THREAD_START_S_MAX), worker.step)
        return future

    def owner_of(self, handle: asyncio.Handle) -> str:
        return str(handle._context.get(RUNNING_CLIENT, ""))  # type: ignore[attr-defined]

    def run_callback(self, handle: asyncio.Handle) -> None:
        if _is_dead(handle) or self.owner_of(handle) in self.paused:
            self._enqueue(handle)
            return
        self.on_time()
        self.iterations_count += 1
        super().run_callback(handle)

    def end(self) -> None:
        self.is_over = True
        self._ready.extend(self._dead)
        for client in list(self.paused):
            self.resume(client)
        super().end()
        for worker in self.workers:
            worker.end()

    def _refuse_blocked(self, worker: Worker) -> None:
        self.refuse(
            f"a thread that waits for a file, or for a lock from outside the program:\n{place_of(worker).rstrip()}"
        )

    def _is_upkeep(self, handle: asyncio.TimerHandle) -> bool:
        if (task := asyncio.current_task(self)) is not None:
            return not self._tasks.get(task, True)
        return any(getattr(each, "__func__", None) is Engine._clean for each in handle._args or ())

    def _enqueue(self, handle: asyncio.Handle) -> None:
        if _is_dead(handle) and not self.is_over:
            self._dead.append(handle)
        elif self.paused and (client := self.owner_of(handle)) in self.paused:
            self.paused[client].append(handle)
        else:
            super()._enqueue(handle)

    def _iterate(self, _first: None, _second: None) -> None:
        self.on_time()
        self.iterations_count += 1
        super()._iterate(None, None)


def _is_dead(handle: asyncio.Handle) -> bool:
    life = handle._context.get(RUNNING_LIFE)  # type: ignore[attr-defined]
    return life is not None and life.is_dead


def program_loop() -> ProgramLoop | None:
    """Return the loop if the caller is a part of a simulated program."""
    loop = asyncio._get_running_loop()
    if loop is None and (thread := running_worker()) is not None:
        loop = thread.loop
    return loop if isinstance(loop, ProgramLoop) else None
