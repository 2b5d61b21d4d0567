"""The blocking form of `Outbox`. A change is stored in the caller's thread, and delivered in the client's."""

from __future__ import annotations

import contextlib
import os
import sys
import threading
from collections.abc import Coroutine, Sequence
from functools import cache
from typing import TYPE_CHECKING, Any, Final, TypeVar
from weakref import WeakKeyDictionary

from quorumcache.client.outbox.changes import Pending
from quorumcache.client.outbox.couriers import Couriers
from quorumcache.client.outbox.outbox import Outbox, OutboxKeys
from quorumcache.client.outbox.tables import Combine
from quorumcache.client.sync.greenlets import are_threads_green, call_after_patch
from quorumcache.client.sync.uwsgi import call_in_workers, is_uwsgi_master
from quorumcache.client.sync.wrappers import Run, blocking, documented_as
from quorumcache.errors import Misuse

if TYPE_CHECKING:
    from quorumcache.client.outbox.courier import Courier

T = TypeVar("T")

#: A forked process begins to deliver after this time. It may first close descriptors, or run another program.
FORK_PAUSE_S: Final = 1.0
_runs: Final[WeakKeyDictionary[Couriers, Run]] = WeakKeyDictionary()


@documented_as(Outbox)
class SyncOutbox(OutboxKeys[None]):
    def __init__(self, outbox: Outbox, run: Run) -> None:
        """Internal: use `SyncClient.outbox`."""
        self._twin, self._run_in_loop = outbox, run
        super().__init__(outbox._operations, outbox._couriers, outbox._max_age_s)
        _runs[outbox._couriers] = run
        _follow_forks()
        self._started()

    def __repr__(self) -> str:
        return f"<Sync{repr(self._twin)[1:]}"

    flush = blocking(Outbox.flush)
    status = blocking(Outbox.status)
    dead_letters = blocking(Outbox.dead_letters)
    retry_dead = blocking(Outbox.retry_dead)
    drop_dead = blocking(Outbox.drop_dead)

    def _run(self, coroutine: Coroutine[Any, Any, T]) -> T:
        try:
            return self._run_in_loop(coroutine)
        finally:
            if is_uwsgi_master():  # It forks without Python's hooks, so it must keep no task and no open file.
                self._run_in_loop(self._twin._courier().stop())

    def _started(self) -> Courier:
        courier = self._twin._courier()
        if not courier.is_running and not is_uwsgi_master():
            self._run_in_loop(self._start())
        return courier

    async def _start(self) -> None:
        self._twin._started()

    def _store(self, changes: Sequence[Pending], combine: Combine | None) -> None:
        courier = self._started()
        try:
            courier.intake.store_blocking(self._twin._deposit(changes, combine), self._twin._syncs)
        finally:
            courier.notify()
            if not courier.is_running:
                courier.file.close()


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
    if any(couriers.directories for couriers in _runs):
        timer = threading.Timer(FORK_PAUSE_S, _resume, [are_threads_green()])
        timer.daemon = True
        timer.start()


def _resume(was_green: bool) -> None:
    if is_uwsgi_master() or are_threads_green() != was_green:
        return  # If gevent has patched since the fork, a loop that began here would end with this thread.
    for couriers, run in list(_runs.items()):
        with contextlib.suppress(Misuse):  # The client is closed.
            run(couriers.resume())
