"""Mutants that each break one promise of an ordinary day."""

from functools import partial
from typing import Any

from quorumcache.core.client.expiry import expiry_at
from quorumcache.driver.exact.locks import Lock
from quorumcache.driver.exact.transaction import WAIT_S, Retries
from quorumcache.driver.flow.window import Window
from quorumcache.driver.namespace.operations import Operations
from quorumcache.driver.runtime import engine
from sim.base.patches import Patches
from sim.protocol.mutants.base import add

_add = partial(add, workload="day")


@_add("17, turns: the time in line counts as a transaction's conflicts", activity="transactions", key_count=1)
def _line_uses_up_transaction(patches: Patches) -> None:
    patches.wrap(Retries, "__init__", lambda own: lambda self, operations, wait: own(self, operations, wait or WAIT_S))


@_add("17, turns: a time to live begins with the call", activity="expiries")
def _ttl_runs_in_line(patches: Patches) -> None:
    def make(expiry: Any) -> Any:
        return lambda self, ttl: expiry_at(expiry(self, ttl), self.cluster_us())

    patches.wrap(Operations, "expiry", make)


@_add("14b: changes that wait for their key keep their places in the window", activity="expiries", task_count=300)
def _waiters_fill_window(patches: Patches) -> None:
    patches.set(Window, "excuse", lambda self, count: False)


@_add("17, turns: a timeout in line is an unknown outcome", activity="expiries", impatience="timeout")
def _unsent_write_unknown(patches: Patches) -> None:
    patches.set(engine, "note_queued", lambda token, is_queued: None)


@_add("17, locks: a cancelled call leaves its lock", activity="locks", impatience="scope", key_count=1000)
def _cancelled_lock_stays(patches: Patches) -> None:
    patches.set(Lock, "_queue_release", lambda self, hold: None)
