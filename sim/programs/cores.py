"""Lets the callbacks of nodes and clients take time, and wait for a free core."""

import asyncio
import math
from collections import Counter, defaultdict, deque
from dataclasses import dataclass, field
from typing import Final

from sim.base.clock import World
from sim.base.costs import Costs
from sim.machines.process import Process

#: After this time, a process leaves its core to one that waits.
_SLICE_US: Final = 3000


class CoreProcess(Process):
    """A loop whose callbacks run on `cores`, if it has any."""

    cores: Cores | None = None

    def owner_of(self, handle: asyncio.Handle) -> str:
        """Return the name of the node or client whose time a callback takes."""
        return self.name

    def run_callback(self, handle: asyncio.Handle) -> None:
        """Run a callback that has got a core, or keep it if the process has stopped meanwhile."""
        if self.is_stopped:
            self._ready.append(handle)
        elif not handle.cancelled():
            asyncio._set_running_loop(self)
            try:
                handle._run()
            finally:
                asyncio._set_running_loop(None)

    def end(self) -> None:
        if self.cores is not None:
            self._ready.extend(self.cores.waiting_callbacks(self))
            self.cores = None
        super().end()

    def _schedule_iteration(self) -> None:
        if self.cores is None:
            super()._schedule_iteration()
            return
        while self._ready and not self.is_stopped:
            self.cores.put(self, self._ready.popleft())


@dataclass
class _Owner:
    """A node or client. It runs one callback at a time."""

    callbacks: deque[tuple[CoreProcess, asyncio.Handle]] = field(default_factory=deque)
    #: Work that has been counted, and has not taken its time yet.
    owed_us: float = 0
    #: Whether it has a core, or waits for one.
    is_active: bool = False


class Cores:
    """The cores of all nodes and clients. They share `count` cores, or have one each if that is None."""

    def __init__(self, world: World, costs: Costs, count: int | None) -> None:
        self.costs = costs
        #: By node or client: how often it has paid each field of `costs`.
        self.work: defaultdict[str, Counter[str]] = defaultdict(Counter)
        self._world = world
        self._free_count = count or math.inf
        self._owners: defaultdict[str, _Owner] = defaultdict(_Owner)
        self._waiting: deque[str] = deque()
        self._running_name = ""
        self._running: CoreProcess | None = None

    def put(self, process: CoreProcess, handle: asyncio.Handle) -> None:
        """Queue a callback."""
        owner = self._owners[name := process.owner_of(handle)]
        owner.callbacks.append((process, handle))
        if not owner.is_active:
            owner.is_active = True
            self._waiting.append(name)
            self._hand_out()

    def charge(self, cost: str, count: int = 1, name: str = "") -> None:
        """Let the running callback pay a field of `costs`. The client `name` pays in its next one, unless it runs."""
        if self._running is not None and (name := name or self._running_name):
            self.work[name][cost] += count
            self._owners[name].owed_us += count * getattr(self.costs, cost)
            self._running.spent_us = int(self._owners[self._running_name].owed_us)

    def waiting_callbacks(self, process: CoreProcess) -> list[asyncio.Handle]:
        """Return the callbacks of `process` that have not run."""
        return [handle for owner in self._owners.values() for loop, handle in owner.callbacks if loop is process]

    def _hand_out(self) -> None:
        if self._waiting and self._free_count:
            self._free_count -= 1
            self._world.at(self._world.now_us, self._run, self._waiting.popleft(), self._world.now_us + _SLICE_US)

    def _run(self, name: str, slice_end_us: int) -> None:
        owner = self._owners[name]
        must_yield = bool(self._waiting) and self._world.now_us >= slice_end_us
        if must_yield or not owner.callbacks:
            owner.is_active = bool(owner.callbacks)
            if owner.is_active:
                self._waiting.append(name)
            self._free_count += 1
            self._hand_out()
            return
        for _ in range(len(owner.callbacks)):
            process, handle = owner.callbacks.popleft()
            self._running_name, self._running = name, process
            process.run_callback(handle)
            process.spent_us, self._running = 0, None
            if owner.owed_us >= 1:
                break
        spent_us, owner.owed_us = divmod(owner.owed_us, 1)
        # Some time always passes, because a program may poll.
        self._world.at(self._world.now_us + max(1, int(spent_us)), self._run, name, slice_end_us)
