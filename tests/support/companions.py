"""Reports threads and processes to the virtual clock, which must not jump while they work."""

import asyncio
import functools
import os
import subprocess
import sys
import threading
import time
import weakref
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from concurrent.futures.thread import _WorkItem
from multiprocessing.process import BaseProcess
from typing import Any, Final

from quorumcache.client.sqlite_thread import SqliteThread
from quorumcache.gateway.redis.lua import process as lua_process
from quorumcache.net.dialing.background import Background
from quorumcache.net.serving.fair_scheduler import FairScheduler
from quorumcache.storage.syncing import Syncer
from tests.support.virtual_time import CLOCK, REAL

#: The threads of these modules are idle between their jobs, or only guard the test.
_IDLE_THREADS: Final = (
    ThreadPoolExecutor.__module__,
    SqliteThread.__module__,
    Syncer.__module__,
    "pytest_timeout",
    "tests.support.watchdog",
)


def install() -> None:
    """Put this process on the virtual clock."""
    CLOCK.install()
    Background.__init__.__defaults__ = (time.perf_counter,)
    FairScheduler.__init__.__kwdefaults__["clock_ns"] = time.perf_counter_ns
    # The loop stands still while a Lua worker runs, so only the limits of scripts need real time.
    lua_process.time = REAL
    _wrap(threading.Thread, "start", _start_thread)
    _wrap(ThreadPoolExecutor, "submit", _submit)
    _wrap(_WorkItem, "run", _work)
    _wrap(SqliteThread, "run", _run_sqlite)
    _wrap(Syncer, "_begin", _begin_sync)
    _wrap(asyncio.BaseEventLoop, "run_in_executor", _submit)
    _wrap(subprocess.Popen, "__init__", _start_program)
    _wrap(BaseProcess, "start", _start_process)
    if hasattr(os, "fork"):
        os.register_at_fork(before=CLOCK.join_real_time, after_in_child=CLOCK.renew_lock)


def _wrap(owner: type, name: str, wrapper: Callable[..., Any]) -> None:
    real = getattr(owner, name)
    setattr(owner, name, functools.wraps(real)(lambda *args, **kwargs: wrapper(real, *args, **kwargs)))


def _calling_module() -> str:
    return sys._getframe(3).f_globals.get("__name__", "")


def _weakly(thing: Any, is_running: Callable[[Any], bool]) -> Callable[[], bool]:
    # Some tests check that objects are freed, so the clock must not keep them.
    reference = weakref.ref(thing)
    return lambda: (found := reference()) is not None and is_running(found)


def _start_thread(real: Callable[..., None], thread: threading.Thread) -> None:
    if _calling_module() in _IDLE_THREADS:
        real(thread)
    else:
        CLOCK.run()
        real(thread)
        CLOCK.run(_weakly(thread, threading.Thread.is_alive))


def _submit(real: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    future = real(*args, **kwargs)
    CLOCK.add_job(_weakly(future, _is_pending))
    return future


def _work(real: Callable[..., None], *args: Any) -> None:
    """Count a job until its callbacks have woken the loop. Its future is done a moment earlier."""
    is_running = True
    CLOCK.add_job(lambda: is_running)
    try:
        real(*args)
    finally:
        is_running = False


def _is_pending(future: Any) -> bool:
    return not future.done() and not (asyncio.isfuture(future) and future.get_loop().is_closed())


def _run_sqlite(real: Callable[..., Any], *args: Any) -> Any:
    call = real(*args)
    CLOCK.add_job(_weakly(call, lambda call: call.cr_frame is not None))
    return call


def _begin_sync(real: Callable[..., None], syncer: Syncer, loop: asyncio.AbstractEventLoop) -> None:
    real(syncer, loop)
    if (begun := syncer._running) is not None:
        CLOCK.add_job(_weakly(syncer, lambda syncer: syncer._running is begun and not loop.is_closed()))


def _start_program(real: Callable[..., None], program: subprocess.Popen[Any], /, *args: Any, **kwargs: Any) -> None:
    if _calling_module() == lua_process.__name__:
        real(program, *args, **kwargs)
    else:
        CLOCK.join_real_time()
        real(program, *args, **kwargs)
        CLOCK.run(_weakly(program, lambda program: program.returncode is None))


def _start_process(real: Callable[..., None], process: BaseProcess) -> None:
    CLOCK.join_real_time()
    real(process)
    CLOCK.run(_weakly(process, lambda process: not process._closed and process.is_alive()))
