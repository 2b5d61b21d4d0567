"""Lets a forked process deliver the outboxes of its parent, without being called first."""

from __future__ import annotations

import asyncio
import contextlib
import os
import sys
import threading
from collections.abc import Callable, Coroutine
from functools import cache
from typing import Any, Final
from weakref import WeakKeyDictionary

from quorumcache.client.outbox.couriers import Couriers
from quorumcache.client.sync.greenlets import are_threads_green, call_after_patch
from quorumcache.client.sync.uwsgi import call_in_workers, is_uwsgi_master
from quorumcache.errors import Misuse

#: A forked process begins to deliver after this time. It may first close descriptors, or run another program.
FORK_PAUSE_S: Final = 1.0

_Run = Callable[[Coroutine[Any, Any, None]], None]
_runs: Final[WeakKeyDictionary[Couriers, _Run | None]] = WeakKeyDictionary()


def deliver_in_forks(couriers: Couriers, run: _Run | None = None) -> None:
    """Resume `couriers` after each fork. `run` leads to a blocking client's event loop."""
    _runs[couriers] = run or _runs.get(couriers)
    _follow_forks()


@cache
def _follow_forks() -> None:
    if is_uwsgi_master():
        call_in_workers(_resume_soon)
    if hasattr(os, "register_at_fork"):
        os.register_at_fork(after_in_child=_after_fork)


def _after_fork() -> None:
    if "gevent" in sys.modules:
        call_after_patch(_resume_soon)
    _resume_soon()


def _resume_soon() -> None:
    for couriers, run in list(_runs.items()):
        if couriers.directories:
            timer = threading.Timer(FORK_PAUSE_S, _resume, [couriers, run, are_threads_green()])
            timer.daemon = True
            timer.start()


def _resume(couriers: Couriers, run: _Run | None, was_green: bool) -> None:
    if is_uwsgi_master() or are_threads_green() != was_green:
        return  # If gevent has patched since the fork, a loop that began here would end with this thread.
    if run is not None:
        with contextlib.suppress(Misuse):  # The client is closed.
            run(couriers.resume())
    elif not was_green:  # Greenlets share one thread, which can run only one loop.
        asyncio.run(couriers.stand_in())
