"""Gives a simulated process a limited CPU, so that it can be overloaded.

In an ordinary simulated process, a callback takes no virtual time. In a `FiniteProcess`, each callback reports the cost
of its work, and the next callback waits for that long. The constants are the CPU times of a node's work. Only the times
of signatures are measured, so a simulated run does not predict real throughput.
"""

import asyncio
import math
from typing import Final, Literal

from quorumcache.core import messages as m
from sim.machines.process import Process

#: These two are measured on an AMD EPYC.
SIGNATURE_US: Final = 38
VERIFICATION_US: Final = 69
#: The other costs are estimates. A frame counts when it arrives and when it leaves.
FRAME_US: Final = 40
BYTE_US: Final = 0.004
HANDSHAKE_US: Final = 2000
_REQUEST_US: Final = 20
#: For one key in one request.
_READ_US: Final = 3
WRITE_US: Final = 17
_EXACT_US: Final = 40


def request_us(request: m.Request) -> int:
    """Return the time that a node needs for `request`, without its frame and signatures."""
    kind, count = keys_in(request)
    return _REQUEST_US + count * {"read": _READ_US, "write": WRITE_US, "exact": _EXACT_US}[kind]


def keys_in(request: m.Request) -> tuple[Literal["read", "write", "exact"], int]:
    """Return the kind of a request, and its number of keys. An unlisted request counts as one read."""
    match request:
        case m.Prepare() | m.Put():
            return "write", len(request.headers)
        case m.Commit() | m.Forward():
            return "write", sum(len(bundle.items) for bundle in request.bundles)
        case m.VoteAll() | m.LockAll():
            return "exact", len(request.headers)
        case m.CommitAll():
            return "exact", len(request.slots)
        case m.Vote() | m.Lock():
            return "exact", 1
        case m.Read() | m.ReadFull() | m.Get() | m.Confirm():
            return "read", len(request.slots)
    return "read", 1


class FiniteProcess(Process):
    """A process with one processor. Its next callback waits until the time that the last one has spent is over."""

    #: All work takes this many times as long as its cost says.
    slowness = 1.0

    def spend(self, cost_us: float) -> None:
        """Count work of the running callback."""
        self.spent_us += math.ceil(cost_us * self.slowness)

    def time(self) -> float:
        return super().time() + self.spent_us / 1e6

    def _iterate(self, _first: None, _second: None) -> None:
        asyncio._set_running_loop(self)
        try:
            for _ in range(len(self._ready)):
                if self.spent_us or self.is_stopped:
                    break
                if not (handle := self._ready.popleft()).cancelled():
                    handle._run()
        finally:
            asyncio._set_running_loop(None)
        spent_us, self.spent_us = self.spent_us, 0
        if spent_us:
            self.world.at(self.world.now_us + spent_us, self._iterate)
            return
        self._is_scheduled = False
        if self._ready:
            self._schedule_iteration()
