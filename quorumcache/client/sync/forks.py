"""Lets a forked process deliver the outboxes of its parent, without being called first."""

import asyncio
import contextlib
import os
import sys
import threading
from functools import cache
from typing import Final

from quorumcache.client.outbox.couriers import FOR_FORKS, Couriers, InLoop
from quorumcache.client.sync.greenlets import call_after_patch
from quorumcache.client.sync.uwsgi import call_in_workers, is_uwsgi_master
from quorumcache.driver.runtime.process import are_threads_green
from quorumcache.errors import Misuse

#: A forked process begins to deliver after this time. It may first close descriptors, or run another program.
FORK_PAUSE_S: Final = 1.0


@cache
def follow_uwsgi() -> None:
    """Also follow the forks of uWSGI, which calls no hook of Python."""
    if is_uwsgi_master():
        call_in_workers(_resume_soon)


def _after_fork() -> None:
    if FOR_FORKS and "gevent" in sys.modules:
        call_after_patch(_resume_soon)
    _resume_soon()


def _resume_soon() -> None:
    for couriers, run in list(FOR_FORKS.items()):
        if couriers.directories:
            timer = threading.Timer(FORK_PAUSE_S, _resume, [couriers, run, are_threads_green()])
            timer.daemon = True
            timer.start()


def _resume(couriers: Couriers, run: InLoop | None, was_green: bool) -> None:
    if is_uwsgi_master() or are_threads_green() != was_green:
        return  # If gevent has patched since the fork, a loop that began here would end with this thread.
    if run is not None:
        with contextlib.suppress(Misuse):  # The client is closed.
            run(couriers.resume())
    elif not was_green:  # Greenlets share one thread, which can run only one loop.
        asyncio.run(couriers.stand_in())


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork)
