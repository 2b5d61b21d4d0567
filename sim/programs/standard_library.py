"""Gives a user's program virtual clocks and seeded random numbers, and refuses its sockets, processes and threads."""

import asyncio
import concurrent.futures
import importlib.util
import inspect
import os
import queue
import random
import select
import selectors
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import wraps
from importlib.machinery import BuiltinImporter
from types import GenericAlias, ModuleType
from typing import Any, Final

from sim.base.patches import Patches
from sim.machines import threads
from sim.programs import waits
from sim.programs.loop import ProgramLoop, program_loop
from sim.programs.places import is_users
from sim.protocol.settings import BadSetting

_SECOND_LOOP: Final = "a second event loop, as in asyncio.run or in a SyncClient that was made outside the program"
#: time-machine changes the C code behind these functions.
_WALL_CLOCKS: Final = ("time", "time_ns", "clock_gettime", "clock_gettime_ns", "gmtime", "localtime", "strftime")


@contextmanager
def replaced_functions() -> Iterator[None]:
    """Replace functions of the standard library, also in the modules of the user, and the locks of these modules.

    For callers outside a simulated program, each replacement calls the real function.
    """
    replacements: dict[int, object] = {}
    with Patches() as patches:
        for owner, name, simulated in _simulated_functions():
            if (real := getattr(owner, name, None)) is not None:
                replacements[id(real)] = _switch(real, simulated)
                patches.set(owner, name, replacements[id(real)])
        anyio_backend = sys.modules.get("anyio._backends._asyncio")
        if (pool := getattr(anyio_backend, "_threadpool", None)) is not None:
            patches.set(anyio_backend, "_threadpool", type(pool)())  # The old pool's idle threads are real ones.
        for module_name, module in list(sys.modules.items()):
            if type(module) is ModuleType and is_users(module_name):
                for name, value in list(vars(module).items()):
                    if id(value) in replacements:
                        patches.set(module, name, replacements[id(value)])
                    elif type(value) in waits.REAL_LOCKS:
                        patches.set(module, name, replacements.setdefault(id(value), waits.VirtualLock(value)))
        yield


def _switch(real: Callable[..., Any], simulated: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(real, updated=())
    def switch(*arguments: Any, **options: Any) -> Any:
        loop = program_loop()
        return real(*arguments, **options) if loop is None else simulated(loop, *arguments, **options)

    if not isinstance(real, type):
        return switch
    kind: type = real

    class Switch(type):
        """Keeps the replacement of a class fit for annotations and `isinstance`."""

        __call__ = staticmethod(switch)

        def __instancecheck__(cls, thing: object) -> bool:
            return isinstance(thing, kind)

    return Switch(real.__name__, (), {"__class_getitem__": classmethod(GenericAlias)})


def _simulated_functions() -> Iterator[tuple[object, str, Callable[..., Any]]]:
    """Yield the owner and name of each function, and a replacement that takes the loop first."""
    real_seed = random.Random.seed
    pool = concurrent.futures.ThreadPoolExecutor

    def seed(loop: ProgramLoop, generator: random.Random, a: Any = None, version: int = 2) -> None:
        real_seed(generator, loop.random.getrandbits(64) if a is None else a, version)

    def start(loop: ProgramLoop, thread: threading.Thread) -> None:
        if not waits.is_of_anyio(thread):
            loop.refuse(f"the thread {thread.name!r}, only those of asyncio.to_thread, ThreadPoolExecutor and AnyIO")
        waits.start_for_anyio(loop, thread)

    yield from ((random.Random, "seed", seed), (threading.Thread, "start", start))
    yield time, "sleep", ProgramLoop.sleep
    yield (
        pool,
        "submit",
        lambda loop, executor, /, *given, **named: waits.Pool.of(loop, executor).submit(*given, **named),
    )
    yield (
        pool,
        "shutdown",
        lambda loop, executor, *given, **named: waits.Pool.of(loop, executor).shutdown(*given, **named),
    )
    for name in ("Lock", "_allocate_lock"):
        yield threading, name, lambda loop: waits.VirtualLock()
    yield threading, "RLock", lambda loop: vars(threading)["_PyRLock"]()
    yield queue, "SimpleQueue", lambda loop: vars(queue)["_PySimpleQueue"]()
    # These modules keep the clock of their timeouts under a name of their own.
    yield from ((threading, "_time", ProgramLoop.time), (queue, "time", ProgramLoop.time))
    for waiter in (select, selectors.DefaultSelector):
        yield waiter, "select", lambda loop, *_, **__: loop.refuse("a wait for a real file")
    for name in ("monotonic", "perf_counter"):
        yield time, name, ProgramLoop.time
        yield time, f"{name}_ns", lambda loop: round(loop.time() * 1e6) * 1000
    for module, name in ((os, "urandom"), (random, "_urandom")):
        yield module, name, lambda loop, size: loop.random.randbytes(size)
    for owner, name in ((socket.socket, "__init__"), (socket, "getaddrinfo"), (socket, "gethostbyname")):
        yield owner, name, lambda loop, *_, **__: loop.refuse("a real socket")
    for module in (asyncio, asyncio.events):
        yield module, "new_event_loop", lambda loop: loop.refuse(_SECOND_LOOP)
    # A program may be a plain function that returns a task. It runs in a thread, which has no running loop.
    yield asyncio, "create_task", ProgramLoop.create_task
    for starter, name in ((subprocess.Popen, "__init__"), (os, "fork"), (os, "system")):
        yield starter, name, lambda loop, *_, **__: loop.refuse("another process")


@contextmanager
def following(loop: ProgramLoop) -> Iterator[None]:
    """Let the date and the module `random` follow one run. All threads of this process see that."""
    with ExitStack() as stack:
        stack.callback(random.setstate, random.getstate())
        random.seed(loop.world.seed)
        stack.enter_context(_built_in_clocks())
        try:
            import time_machine
        except ModuleNotFoundError:
            raise BadSetting("sim.check needs time-machine: pip install 'quorumcache[sim]'") from None
        traveller = stack.enter_context(time_machine.travel(loop.world.now_us / 1e6, tick=False))
        loop.on_time = lambda: traveller.move_to(loop.world.now_us / 1e6)
        if hasattr(signal, "setitimer") and threading.current_thread() is threading.main_thread():
            stack.enter_context(_watchdog(loop))
        yield


@contextmanager
def _built_in_clocks() -> Iterator[None]:
    """Take back a test suite's own replacements of the wall clock, because time-machine needs the built-in ones."""
    with Patches() as patches:
        if replaced := [
            name for name in _WALL_CLOCKS if hasattr(time, name) and not inspect.isbuiltin(getattr(time, name))
        ]:
            assert time.__spec__ is not None
            BuiltinImporter.exec_module(fresh := importlib.util.module_from_spec(time.__spec__))
            for name in replaced:
                patches.set(time, name, getattr(fresh, name))
        yield


@contextmanager
def _watchdog(loop: ProgramLoop) -> Iterator[None]:
    """Interrupt a program that computes without end. This counts processor time, so a debugger may wait."""
    seen_count = -1

    def look(*_arguments: object) -> None:
        nonlocal seen_count
        if seen_count == loop.iterations_count and program_loop():
            loop.refuse(f"code that runs for {threads.BLOCKED_S_MAX:g} s without an await, while the clock stands")
        seen_count = loop.iterations_count

    handler = signal.signal(signal.SIGVTALRM, look)
    timer = signal.setitimer(signal.ITIMER_VIRTUAL, threads.BLOCKED_S_MAX, threads.BLOCKED_S_MAX)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_VIRTUAL, *timer)
        signal.signal(signal.SIGVTALRM, handler)
