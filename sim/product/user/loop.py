"""The event loop of a user's program.

All clients share it, as with a `LocalCluster`. Yet one client can pause as if it had its own process: each callback
belongs to the client that its task has called last.
"""

from __future__ import annotations

import asyncio
import math
import threading
from collections.abc import Callable
from contextvars import ContextVar
from functools import partial
from typing import Any, Final, NoReturn

from quorumcache.driver.runtime.engine import Engine
from sim.product.user.idle import IdlingProcess
from sim.product.user.places import place_of
from sim.product.user.threads import Worker
from sim.settings import BadSetting

#: The name of the client to which the running code belongs.
RUNNING_CLIENT: Final = ContextVar("client", default="")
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


class ProgramLoop(IdlingProcess):
    """The process of the program and its clients."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.random = self.world.random("program")
        self.workers: list[Worker] = []
        self.turns_count = 0
        #: The first thing that could not be simulated. It ends the run, even if the program catches it.
        self.refusal: BadSetting | None = None
        #: Called before the program can see a later time.
        self.on_time: Callable[[], object] = lambda: None
        #: The waiting callbacks of each paused client.
        self.paused: dict[str, list[asyncio.Handle]] = {}
        for what, names in _MACHINE_METHODS.items():
            vars(self).update(dict.fromkeys(names, partial(self.refuse, what)))

    @property
    def tasks(self) -> list[asyncio.Task[Any]]:
        """All tasks, oldest first."""
        return list(self._tasks)

    def refuse(self, what: str, /, *_arguments: object, **_options: object) -> NoReturn:
        """Raise BadSetting, because the program needs `what`."""
        error = BadSetting(f"sim.check cannot simulate {what}. Give the program a fake for it, or use a LocalCluster")
        self.refusal = self.refusal or error
        raise error

    def resume(self, client: str) -> None:
        """End the pause of a client."""
        for handle in self.paused.pop(client, ()):
            self._enqueue(handle)

    def sleep(self, seconds: float) -> None:
        """Do `time.sleep`. Outside a thread, it blocks the nodes too, as with a `LocalCluster`."""
        if seconds < 0:
            raise ValueError("sleep length must be non-negative")
        if isinstance(thread := threading.current_thread(), Worker):
            thread.sleep(seconds)
        else:
            self.world.stall(math.ceil(seconds * 1e6))
            self.on_time()

    def run_in_executor(self, executor: object, func: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:  # type: ignore[override]
        future = self.create_future()
        self.workers.append(worker := Worker(future, partial(func, *args), self._refuse_blocked))
        self.call_later(self.random.uniform(0, _THREAD_START_S_MAX), worker.step)
        return future

    def end(self) -> None:
        for client in list(self.paused):
            self.resume(client)
        super().end()
        for worker in self.workers:
            worker.end()

    def _refuse_blocked(self, worker: Worker) -> None:
        self.refuse(f"a thread that waits for anything except time.sleep and futures:\n{place_of(worker).rstrip()}")

    def _is_upkeep(self, handle: asyncio.TimerHandle) -> bool:
        if (task := asyncio.current_task(self)) is not None:
            return not self._tasks.get(task, True)
        return any(getattr(each, "__func__", None) is Engine._clean for each in handle._args or ())

    def _enqueue(self, handle: asyncio.Handle) -> None:
        if self.paused and (client := handle._context.get(RUNNING_CLIENT)) in self.paused:  # type: ignore[attr-defined]
            self.paused[client].append(handle)
        else:
            super()._enqueue(handle)

    def _turn(self, _first: None, _second: None) -> None:
        self.on_time()
        self.turns_count += 1
        super()._turn(None, None)


def program_loop() -> ProgramLoop | None:
    """Return the loop if the caller is a part of a simulated program."""
    loop = asyncio._get_running_loop()
    if loop is None and isinstance(thread := threading.current_thread(), Worker):
        loop = thread.loop
    return loop if isinstance(loop, ProgramLoop) else None
