"""Holds all that the parts of one simulated run share: its processes, network, settings and report.

`Stage` starts processes, and kills or pauses them in the middle of their work. It also knows when the time for faults
is over, so that the final checks can begin. The simulated users, and the code that checks their results, must survive
those faults. So they run in a process of their own, the *director*, which never fails.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

from sim.base.clock import World
from sim.base.patches import Patches
from sim.machines.network import Network
from sim.machines.process import AWAIT, CALLBACK, Process
from sim.machines.stops import log_uniform
from sim.product.plan import CLOCK_SKEW_US, Plan
from sim.product.report import Report

#: A fault comes after at most this many callbacks. A command that writes pages takes about half as many.
_FUSE_MAX: Final = 300
#: The same in steps of tasks.
_AWAITS_MAX: Final = 10
#: The same in requests of one kind. A request counts once for each node that gets it.
_REQUESTS_MAX: Final = 16
#: After the last fault, each call has to succeed within this time.
HEALING_S_MAX: Final = 60.0
#: After this time without a reply, a user makes the next call. The reply still counts when it comes.
USER_PATIENCE_S: Final = 1.0


class Died(Exception):
    """The process was killed before the call ended."""


class Stage:
    """Everything that the workloads of one run share."""

    def __init__(self, world: World, plan: Plan, report: Report, patches: Patches) -> None:
        self.patches = patches
        self.world = world
        self.plan = plan
        self.report = report
        self.network = Network(world, plan.latency_us, plan.stalls)
        self.processes: list[Process] = []
        #: The `Cluster`s of the run. Their module imports this one.
        self.clusters: list[Any] = []
        #: When the last node that was stopped starts again.
        self.outage_until_us = 0
        #: The time that `skip` has left out.
        self.skipped_us = 0
        self._draw = world.random("faults")
        self._end_us = 0
        self._directories: list[TemporaryDirectory[str]] = []
        self.director = self.process("director", 0)

    def clock_offset_us(self) -> int:
        """Return the error of a new machine's clock."""
        return self._draw.randint(-CLOCK_SKEW_US // 2, CLOCK_SKEW_US // 2)

    def process(self, name: str, offset_us: int | None = None, kind: Callable[..., Process] = Process) -> Process:
        """Return a new process."""
        offset_us = self.clock_offset_us() if offset_us is None else offset_us
        number = len(self.processes) + 1
        # The loop has no methods for sockets, threads and signals. A call of one raises NotImplementedError.
        process = kind(self.world, name, number, offset_us, self.report.bug)
        self.processes.append(process)
        return process

    def directory(self) -> Path:
        """Return an empty directory, which is removed after the run."""
        self._directories.append(directory := TemporaryDirectory(prefix="quorumcache-sim-"))
        self.report.directories.append(directory.name)
        return Path(directory.name)

    def end(self) -> None:
        """End all processes, and remove their files."""
        for process in self.processes:
            process.end()
        for directory in self._directories:
            directory.cleanup()

    def spawn[T](self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Run `work` in the director."""
        return self.director.create_task(work)

    async def run_in[T](self, process: Process, work: Callable[[], Awaitable[T]]) -> T:
        """Run `work` in another process, and return its result. Raises its error, or Died."""
        ended: asyncio.Future[T] = self.director.create_future()

        def fail(error: Exception) -> None:
            if not ended.done():
                ended.set_exception(error)

        async def run() -> None:
            try:
                result = await work()
            except Exception as error:  # noqa: BLE001 - the caller gets it
                fail(error)
            else:
                if not ended.done():
                    ended.set_result(result)

        if process.is_dead:
            raise Died
        process.on_death.append(lambda: fail(Died()))
        process.create_task(run())
        return await ended

    # --- faults ---

    @property
    def is_faulty(self) -> bool:
        """Whether users still work, and new faults begin."""
        return self.world.now_us < self._end_us

    def hasten(self, factor: float) -> None:
        """Make the load and the faults of processes `factor` times shorter, and those of nodes more frequent."""
        plan = self.plan
        self.plan = replace(
            plan,
            load_s=plan.load_s / factor,
            fault_s_max=plan.fault_s_max / factor,
            sweep_s=plan.sweep_s / factor,
            node_fault_s=plan.node_fault_s / factor / 2,
            long_chance=plan.long_chance / factor / 2,
        )

    def start_faults(self, share: float = 1.0) -> None:
        """Allow faults for this share of the time that the plan says."""
        self._end_us = self.network.faulty_until_us = self.world.now_us + round(share * self.plan.load_s * 1e6)

    @property
    def is_healed(self) -> bool:
        """Whether no fault begins any more, and all have ended except short stalls of single connections."""
        if self.world.now_us <= max(self._end_us, self.outage_until_us, self.network.blocked_until_us):
            return False
        return not any(each.is_paused and not each.is_dead for each in self.processes)

    async def healed(self) -> None:
        """Wait until the stage `is_healed`."""
        while not self.is_healed:  # noqa: ASYNC110
            await asyncio.sleep(0.25)

    def skip(self, duration_us: int) -> None:
        """Let time pass while all machines sleep."""
        self.skipped_us += duration_us
        self.world.stall(duration_us)

    async def think(self) -> None:
        """Wait as a user does between two calls: often hardly at all, and sometimes for long."""
        draw = self._draw
        await asyncio.sleep(draw.expovariate(1 / self.plan.think_s) * draw.choice((0.01, 0.3, 1, 3)))

    def endanger(self, process: Process) -> None:
        """Perhaps kill or pause a process somewhere in the work that it is about to begin."""
        draw = self._draw

        def stop() -> None:
            if not self.is_faulty:
                return
            if draw.random() < 0.5:
                self.kill(process)
            else:
                self.pause(process, self.plan.duration_us(draw))

        if self.is_faulty and draw.random() < self.plan.stop_chance:
            if (kind := draw.random()) < 0.7:
                # A fault after the operation has ended does not make that operation fail.
                fault = stop if kind < 0.35 else lambda: process.after(draw.randint(1, 2), AWAIT, stop)
                process.after(int(log_uniform(draw, 1, _REQUESTS_MAX)), self.plan.weak_step, fault)
            elif kind < 0.85:
                process.after(draw.randint(2, _AWAITS_MAX), AWAIT, stop)
            else:
                process.after(round(log_uniform(draw, 8, _FUSE_MAX)), CALLBACK, stop)

    def kill(self, process: Process) -> None:
        """Kill a process now."""
        self.report.event(f"{process.name} is killed", "kills")
        self.report.note_setback(process.name)
        process.kill()

    def pause(self, process: Process, duration_us: int) -> None:
        """Pause a process now."""
        self.report.event(f"{process.name} pauses for {duration_us / 1e6:.3f} s", "pauses")
        process.pause(duration_us)
