"""Generates load from separate clients in several processes, and counts how the calls end.

In a closed loop, each client waits for its call before it makes the next. In an open loop, calls are due at random
times, whatever happens to earlier calls. A duration counts from the due time, so a late generator hides no wait.
"""

import asyncio
import logging
import math
import multiprocessing
import random
import re
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import AsyncExitStack, ExitStack, contextmanager
from dataclasses import dataclass, field
from functools import partial
from multiprocessing.connection import Connection
from typing import Any, Final, NamedTuple

from bench.cluster import run_loop
from quorumcache.errors import OutcomeUnknown, QuorumCacheError, Unavailable
from quorumcache.node.garbage_collection import freeze_existing_objects

GENERATORS: Final = 2
#: A generator skips calls that it cannot begin within this time, or while it has this many open calls.
LAG_S_MAX: Final = 0.25
OPEN_CALLS_MAX: Final = 100_000
#: A generator is the limit if it skips more than this share of the calls, or begins them more than `LATE_S` late.
MISSED_SHARE_MAX: Final = 0.05
LATE_S: Final = 0.1
#: The wait for open calls after the last phase. The rest count as unfinished.
DRAIN_S: Final = 4.0
CONNECT_S_MAX: Final = 120.0
REPORT_S_MAX: Final = 15.0

Call = Callable[[], Awaitable[object]]
#: Connects the client with this number, and returns its call. It goes to another process by pickle.
Connect = Callable[[AsyncExitStack, int], Awaitable[Call]]


class NotSent(Exception):
    """The client had no connection with room for the call. Such a call does not count as offered."""


class Phase(NamedTuple):
    """A time with one rate of calls a second, or 0 for a closed loop. The times are those of `time.monotonic`."""

    start_s: float
    end_s: float
    rate: float

    @property
    def seconds(self) -> float:
        return self.end_s - self.start_s


def phases_of(*steps: tuple[float, float]) -> list[Phase]:
    """Return consecutive phases that begin at once. Each step has seconds and a rate."""
    phases, start_s = [], time.monotonic()
    for seconds, rate in steps:
        phases.append(Phase(start_s, start_s + seconds, rate))
        start_s += seconds
    return phases


@dataclass
class Tally:
    """The calls that were due in one phase."""

    offered: int = 0
    skipped: int = 0
    late: int = 0
    refused: int = 0
    unknown: int = 0
    errors: Counter[str] = field(default_factory=Counter)
    successes_s: list[float] = field(default_factory=list)
    worst_s: float = 0.0
    #: The successes that ended in the second half of the phase, whenever they were due.
    steady: int = 0

    def __add__(self, other: Tally) -> Tally:
        sums = {name: value + getattr(other, name) for name, value in vars(self).items()}
        return Tally(**sums | {"worst_s": max(self.worst_s, other.worst_s)})

    def figures(self, phase: Phase) -> dict[str, Any]:
        """Return rates a second, and shares of the offered calls. Errors that differ only in numbers count as one."""
        calls, taken = max(1, self.offered), sorted(self.successes_s)
        shapes = Counter[str]()
        for text, count in self.errors.items():
            shapes[re.sub(r"\d+", "#", text)] += count
        return {
            "wanted_per_s": phase.rate,
            "offered_per_s": self.offered / phase.seconds,
            "successes_per_s": self.steady / (phase.seconds / 2),
            "succeeded": len(taken) / calls,
            "refused": self.refused / calls,
            "unknown": self.unknown / calls,
            "other": (self.errors.total() - self.refused - self.unknown) / calls,
            "unfinished": (self.offered - len(taken) - self.errors.total()) / calls,
            "p99_ms": 1000 * taken[math.ceil(0.99 * len(taken)) - 1] if taken else None,
            "is_generator_limit": self.skipped + self.late > MISSED_SHARE_MAX * (self.offered + self.skipped),
            "commonest_error": max(shapes, key=shapes.__getitem__, default=""),
        }


async def offer(calls: Sequence[Call], phases: Sequence[Phase]) -> list[Tally]:
    """Make the calls of each phase, and return its tally. `calls` has one entry for each client."""
    tallies = [Tally() for _ in phases]
    halves = [(each.end_s - each.seconds / 2, each.end_s, tally) for each, tally in zip(phases, tallies, strict=True)]
    tasks: set[asyncio.Future[None]] = set()
    bugs: list[BaseException] = []

    async def once(call: Call, due_s: float, tally: Tally) -> None:
        is_late = time.monotonic() - due_s > LATE_S
        tally.offered += 1
        tally.late += is_late
        try:
            await call()
        except NotSent:
            tally.offered -= 1
            tally.late -= is_late
            tally.skipped += 1
        except (QuorumCacheError, OSError) as error:
            tally.refused += isinstance(error, Unavailable)
            tally.unknown += isinstance(error, OutcomeUnknown)
            tally.errors[f"{type(error).__name__}: {error}"[:200]] += 1
        else:
            now_s = time.monotonic()
            tally.successes_s.append(now_s - due_s)
            for middle_s, end_s, current in halves:
                current.steady += middle_s < now_s <= end_s
        tally.worst_s = max(tally.worst_s, time.monotonic() - due_s)

    async def repeat(call: Call, end_s: float, tally: Tally) -> None:
        while (now_s := time.monotonic()) < end_s:
            await once(call, now_s, tally)
            if tally.errors:
                await asyncio.sleep(0)  # A call that is refused at once lets no other task run.

    def begin(work: Awaitable[None]) -> None:
        tasks.add(task := asyncio.ensure_future(work))
        task.add_done_callback(ended)

    def ended(task: asyncio.Future[None]) -> None:
        tasks.remove(task)
        if not task.cancelled() and (bug := task.exception()) and not bugs:
            bugs.append(bug)

    for (due_s, end_s, rate), tally in zip(phases, tallies, strict=True):
        now_s = time.monotonic()
        for call in () if rate else calls:
            begin(repeat(call, end_s, tally))
        while rate and (due_s := due_s + random.expovariate(rate)) < end_s:
            while due_s > now_s:
                await asyncio.sleep(max(0.001, due_s - time.monotonic()))  # Timers of uvloop count milliseconds.
                now_s = time.monotonic()
            if now_s - due_s > LAG_S_MAX or len(tasks) >= OPEN_CALLS_MAX:
                tally.skipped += 1
            else:
                begin(once(random.choice(calls), due_s, tally))
        await asyncio.sleep(end_s - time.monotonic())
    if tasks:
        await asyncio.wait(tasks, timeout=DRAIN_S)
    for task in tasks:
        task.cancel()
    if bugs:
        raise bugs[0]
    return tallies


def _worker_process(serve: Callable[[Connection], Any], pipe: Connection) -> None:
    logging.disable(logging.WARNING)
    run_loop(serve(pipe))


class Worker(NamedTuple):
    pid: int
    pipe: Connection

    def receive(self, seconds: float) -> Any:
        """Return the next message of the process. Raises ChildProcessError if none comes in time."""
        if not self.pipe.poll(seconds):
            raise ChildProcessError(f"process {self.pid} did not report within {seconds:.0f} s")
        try:
            return self.pipe.recv()
        except EOFError:
            raise ChildProcessError(f"process {self.pid} has ended") from None


@contextmanager
def running_worker(serve: Callable[[Connection], Awaitable[None]]) -> Iterator[Worker]:
    """Run `serve(pipe)` in a process. Kill it at the end, because overloaded clients take long to close."""
    context = multiprocessing.get_context("spawn")
    ours, theirs = context.Pipe()
    process = context.Process(target=_worker_process, args=(serve, theirs), daemon=True)
    process.start()
    theirs.close()
    try:
        yield Worker(process.pid or 0, ours)
    finally:
        process.kill()
        process.join(5)
        ours.close()


async def _generate(groups: Sequence[Connect], numbers: range, pipe: Connection) -> None:
    async with AsyncExitStack() as stack:
        clients = [[await connect(stack, number) for number in numbers] for connect in groups]
        freeze_existing_objects()
        pipe.send(None)
        while True:
            phases = await asyncio.to_thread(pipe.recv)
            pipe.send(await asyncio.gather(*(offer(calls, phases) for calls in clients)))


class Crowd:
    """Generator processes with connected clients."""

    def __init__(self, workers: list[Worker]) -> None:
        self.pids = [worker.pid for worker in workers]
        self._workers = workers
        self._end_s = 0.0

    def start(self, phases: Sequence[Phase]) -> None:
        """Begin the load. Each group offers the whole rate of a phase."""
        self._end_s = phases[-1].end_s
        for worker in self._workers:
            worker.pipe.send([phase._replace(rate=phase.rate / len(self._workers)) for phase in phases])

    def tallies(self) -> list[list[Tally]]:
        """Wait for the end of the load. Return the tally of each phase for each group."""
        seconds = max(0, self._end_s - time.monotonic()) + DRAIN_S + REPORT_S_MAX
        groups = zip(*(worker.receive(seconds) for worker in self._workers), strict=True)
        return [[sum(parts, Tally()) for parts in zip(*group, strict=True)] for group in groups]

    def capacity(self, seconds: float) -> float:
        """Return the successes a second in a closed loop of `seconds`, after a warm-up of the same length."""
        self.start(phases_of((2 * seconds, 0)))
        return self.tallies()[0][0].steady / seconds


@contextmanager
def running_crowd(clients: int, *groups: Connect) -> Iterator[Crowd]:
    """Connect this many clients for each of `groups`."""
    with ExitStack() as stack:
        shares = [range(first, clients, GENERATORS) for first in range(min(clients, GENERATORS))]
        workers = [stack.enter_context(running_worker(partial(_generate, groups, share))) for share in shares]
        for worker in workers:
            worker.receive(CONNECT_S_MAX)
        yield Crowd(workers)
