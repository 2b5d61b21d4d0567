"""An event loop with real sockets that jumps to its next timer, and the clock behind the module `time`.

While the loop runs, computing takes no time, so a busy machine cannot make a timeout expire. Threads and processes
cannot follow a jump. tests/support/companions.py reports them, and the clock then runs at its real speed. For
the job of an executor, it only counts the time in which the loop really waits.

sim/product/ has a loop of its own, without sockets, because it must pause and kill many loops on one clock.
"""

import asyncio
import selectors
import sys
import threading
import time
from collections.abc import Callable
from functools import partial, update_wrapper
from types import SimpleNamespace
from typing import Any, Final

#: The module `time` with its real clocks.
REAL: Final = SimpleNamespace(**vars(time))
#: Each loop iteration takes this long, so that a task that polls sees time pass.
ITERATION_NS: Final = 100_000
#: Each reading of the clock takes this long, so that no two readings are equal.
READING_NS: Final = 1_000
#: Before a process starts, the clock waits this long at most for real time to catch up.
LEAD_S_MAX: Final = 30
#: Only Linux delivers local packets during `send`. Elsewhere the loop waits for them before it jumps.
_DELIVERY_S: Final = 0 if sys.platform == "linux" else 0.002
#: The loop waits this long at most before it looks whether a thread has ended.
_LOOK_S: Final = 0.01


class Clock:
    """The time of this process. It either stands until the loop advances it, or runs at a distance from real time."""

    def __init__(self) -> None:
        #: For each thread or process: a function that says whether it still runs.
        self.companions: list[Callable[[], bool]] = []
        #: The same for each job that an executor has taken.
        self.jobs: list[Callable[[], bool]] = []
        self._lock = threading.RLock()
        self._loop_thread = 0
        self._standing_ns: int | None = None
        self._lead_ns = 0
        self._computed_ns = self._processor_ns = 0
        self._loops_count = 0
        self._is_real = False
        self._wall_ns = REAL.time_ns() - REAL.monotonic_ns()

    def install(self) -> None:
        """Replace the clocks and `sleep` of the module `time`."""
        for name in ("monotonic", "time", "perf_counter"):
            read_ns = getattr(self, f"{name}_ns")
            setattr(time, f"{name}_ns", read_ns)
            setattr(time, name, update_wrapper(partial(lambda read_ns: read_ns() / 1e9, read_ns), getattr(time, name)))
        time.sleep = self.sleep
        if hasattr(time, "clock_gettime_ns"):
            time.clock_gettime_ns = lambda _which: self.monotonic_ns()

    def monotonic_ns(self) -> int:
        with self._lock:
            if self._standing_ns is None:
                return REAL.monotonic_ns() + self._lead_ns
            self._standing_ns += READING_NS
            return self._standing_ns

    def time_ns(self) -> int:
        if self._standing_ns is None and not self._lead_ns:
            return REAL.time_ns()
        return self.monotonic_ns() + self._wall_ns

    def perf_counter_ns(self) -> int:
        """Also count processor time while the clock stands, because nodes share out their work by this clock."""
        if self._standing_ns is not None and threading.get_ident() == self._loop_thread:
            before_ns, self._processor_ns = self._processor_ns, REAL.thread_time_ns()
            self._computed_ns += self._processor_ns - before_ns
        return self.monotonic_ns() + self._computed_ns

    def sleep(self, seconds: float) -> None:
        end_ns = self.monotonic_ns() + seconds * 1e9
        if self._standing_ns is None or threading.get_ident() != self._loop_thread or self.has_jobs():
            REAL.sleep(seconds)
        self.advance(max(0, end_ns - self.monotonic_ns()) / 1e9)

    def add_job(self, is_running: Callable[[], bool]) -> None:
        """Keep the clock from jumping as long as `is_running()`."""
        with self._lock:
            self.has_jobs()
            self.jobs.append(is_running)

    def has_jobs(self) -> bool:
        """Forget the jobs that have ended, and return whether one is left."""
        with self._lock:
            while self.jobs and not self.jobs[-1]():
                self.jobs.pop()
            return bool(self.jobs)

    def advance(self, seconds: float) -> None:
        """Move the clock forward if it stands."""
        with self._lock:
            if self._standing_ns is not None:
                self._standing_ns += round(seconds * 1e9)

    def stand(self) -> bool:
        """Stop the clock unless a companion needs it. Return whether it stands."""
        with self._lock:
            if self._standing_ns is None and not self._is_real:
                self.companions = [is_running for is_running in self.companions if is_running()]
                if not self.companions:
                    self._standing_ns, self._processor_ns = self.monotonic_ns(), REAL.thread_time_ns()
                    self._loop_thread = threading.get_ident()
            return self._standing_ns is not None

    def run(self, is_running: Callable[[], bool] | None = None) -> None:
        """Let the clock run until the next loop iteration, and as long as `is_running()`."""
        with self._lock:
            if is_running is not None:
                self.companions.append(is_running)
            if self._standing_ns is not None:
                self._lead_ns, self._standing_ns = self._standing_ns - REAL.monotonic_ns(), None

    def join_real_time(self) -> None:
        """Show the same time as other processes, until all open loops have closed."""
        with self._lock:
            self.run()
            assert self._lead_ns < LEAD_S_MAX * 1e9, "virtual time is far ahead: mark the test or module `real_time`"
            if self._lead_ns > 0:
                REAL.sleep(self._lead_ns / 1e9)
            self._lead_ns, self._is_real = 0, self._loops_count > 0

    def count_loop(self, change: int) -> None:
        """Count a loop that opens (1) or closes (-1). After the last one, the clock returns to real time."""
        with self._lock:
            self._loops_count += change
            if not self._loops_count:
                self._lead_ns, self._is_real = 0, False
                self._wall_ns = REAL.time_ns() - REAL.monotonic_ns()

    def renew_lock(self) -> None:
        """Call this in a forked child, because another thread of the parent may have held the lock."""
        self._lock = threading.RLock()

    @property
    def is_real(self) -> bool:
        return self._is_real


CLOCK: Final = Clock()


class _Selector(selectors.DefaultSelector):
    def __init__(self) -> None:
        super().__init__()
        self._writers: set[Any] = set()

    def register(self, fileobj: Any, events: int, data: Any = None) -> selectors.SelectorKey:
        self._note(fileobj, events)
        return super().register(fileobj, events, data)

    def modify(self, fileobj: Any, events: int, data: Any = None) -> selectors.SelectorKey:
        self._note(fileobj, events)
        return super().modify(fileobj, events, data)

    def unregister(self, fileobj: Any) -> selectors.SelectorKey:
        self._note(fileobj, 0)
        return super().unregister(fileobj)

    def _note(self, fileobj: Any, events: int) -> None:
        (self._writers.add if events & selectors.EVENT_WRITE else self._writers.discard)(fileobj)

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        if CLOCK.is_real:
            return super().select(timeout)
        if not CLOCK.stand():
            return super().select(timeout and min(timeout, _LOOK_S))
        # A full socket may wait for a timer of the kernel, so the loop must not run ahead then.
        if self._writers or CLOCK.has_jobs():
            limit_s, began_s = _LOOK_S if timeout is None else min(timeout, _LOOK_S), REAL.monotonic()
            ready = super().select(limit_s)
            waited_s = min(limit_s, REAL.monotonic() - began_s)
        else:
            ready = super().select(timeout and _DELIVERY_S)
            waited_s = 0 if ready else timeout or 0
        CLOCK.advance(ITERATION_NS / 1e9 + waited_s)
        return ready


class VirtualLoop(asyncio.SelectorEventLoop):
    """The loop of all `async` tests. A plain test can use `asyncio.Runner(loop_factory=VirtualLoop)`."""

    def __init__(self) -> None:
        super().__init__(_Selector())
        CLOCK.count_loop(1)

    def run_forever(self) -> None:
        try:
            super().run_forever()
        finally:
            CLOCK.run()

    def close(self) -> None:
        if not self.is_closed():
            super().close()
            CLOCK.count_loop(-1)
