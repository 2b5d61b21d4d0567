"""Tells a process from the one that it was forked from.

An object that owns a connection, thread, file or lock keeps the value of `this_process()`, and compares it before each
use. A hook of `os.register_at_fork` alone is not enough, because uWSGI forks without calling such hooks.
"""

import atexit
import os
import sys
import threading
from importlib import import_module
from typing import Any, Final

_PID_BITS: Final = 32
_GREENLETS_TURN_S: Final = 0.001
_forks = 0
_copies: Final[list[object]] = []


def this_process() -> int:
    """Return a number that differs between a process and each of its descendants."""
    # The system can give the id of an ancestor that has ended to another process, so the forks count too.
    return _forks | os.getpid()


def are_threads_green() -> bool:
    """Return whether gevent has replaced the threads of this process by greenlets."""
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched("threading"))


def _has_greenlets_in_real_threads() -> bool:
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and monkey.is_anything_patched() and not are_threads_green()


def for_threads(module: Any, name: str) -> Any:
    """Return a class that threads can share. gevent's work in one real thread only, and replace them at any time."""
    if _has_greenlets_in_real_threads():
        return sys.modules["gevent.monkey"].get_original(module.__name__, name)
    return getattr(module, name)


def blocking_caller() -> object:
    """Return the thread or the greenlet that runs."""
    return sys.modules["gevent"].getcurrent() if _has_greenlets_in_real_threads() else threading.current_thread()


def local_to_callers() -> Any:
    """Return an object whose attributes differ for each `blocking_caller`."""
    return import_module("gevent.local").local() if _has_greenlets_in_real_threads() else threading.local()


def may_let_greenlets_run() -> bool:
    """Return whether other greenlets may share the caller's real thread. One of them may have its loader or lock."""
    if not _has_greenlets_in_real_threads():
        return False
    gevent = sys.modules["gevent"]
    # The public `get_hub` is only the fallback. It makes a hub if the thread has none, whose files outlast the thread.
    hub = getattr(sys.modules["gevent.hub"], "_get_hub", gevent.get_hub)()
    return hub is not None and hub is not gevent.getcurrent()  # A signal's handler may run in the hub.


def let_greenlets_run() -> None:
    """Call this in place of a wait that blocks the real thread."""
    sys.modules["gevent"].sleep(_GREENLETS_TURN_S)


def leave_to_parent(copy: object) -> None:
    """Keep an object that a fork copied, so that the garbage collector does not close what the parent still uses."""
    _copies.append(copy)


def _keep_copies(importer: int) -> None:
    """Keep Python from freeing `_copies` when a forked process ends. A finalizer may still add to the list."""
    if this_process() != importer:
        import ctypes  # Few processes need it.

        ctypes.pythonapi.Py_IncRef(ctypes.py_object(_copies))


def _count_fork() -> None:
    global _forks
    _forks += 1 << _PID_BITS


atexit.register(_keep_copies, this_process())
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_count_fork)
