"""Virtual time for the simulator: the event queue, the clocks, and the random numbers that follow from the seed.

Times are true microseconds, as integers. No simulated process can read true time: each has a clock that is off.
"""

import heapq
from collections.abc import Callable
from random import Random
from typing import Any, Final

#: True time starts here, on a day in 2023.
START_US: Final = 1_700_000_000_000_000

_STUCK_MASK: Final = (1 << 16) - 1

Action = Callable[[Any, Any], None]


class World:
    """The event queue. `now_us` is the true time."""

    def __init__(self, seed: int) -> None:
        self.seed = seed
        self.now_us = START_US
        self.stopped = False
        #: True if the run was stopped because tens of thousands of events happened at the same time.
        self.stuck = False
        self.event_count = 0
        self._heap: list[tuple[int, int, Action, Any, Any]] = []
        self._number = 0

    def random(self, name: str) -> Random:
        """Return the random number generator called `name`. Generators with different names are independent.

        The seed is a string, so Python's hash seed has no influence.
        """
        return Random(f"{self.seed} {name}")

    def at(self, time_us: int, action: Action, first: Any = None, second: Any = None) -> None:
        """Call `action(first, second)` at `time_us`. Actions of the same time run in the order of these calls."""
        self._number = number = self._number + 1
        heapq.heappush(self._heap, (time_us, number, action, first, second))

    @property
    def next_us(self) -> int:
        """The time of the next action, or the present time if there is none."""
        return self._heap[0][0] if self._heap else self.now_us

    def stall(self, duration_us: int) -> None:
        """Let time pass inside an action. The actions that were due meanwhile run late, in their order."""
        self.now_us += duration_us
        late = []
        while self._heap and self._heap[0][0] <= self.now_us:
            late.append(heapq.heappop(self._heap))
        for _, _, action, first, second in late:
            self.at(self.now_us, action, first, second)

    def run_until(self, end_us: int) -> None:
        """Run all actions that are due up to and including `end_us`. Return early if one of them sets `stopped`."""
        heap = self._heap
        pop = heapq.heappop
        count = 0
        mark_us = -1
        while heap and not self.stopped and heap[0][0] <= end_us:
            self.now_us, _, action, first, second = pop(heap)
            action(first, second)
            count += 1
            if not count & _STUCK_MASK:
                if self.now_us == mark_us:
                    self.stopped = self.stuck = True
                mark_us = self.now_us
        self.event_count += count
        if not self.stopped:
            self.now_us = max(self.now_us, end_us)


class Clock:
    """A clock that is off by `offset_us` and drifts. It stays within `bound_us` of true time and never runs backwards.

    If `bound_us` is None, the process is Byzantine: its clock may show any time and may jump back.
    """

    __slots__ = ("_bound_us", "_drift_ppm", "_last_us", "_offset_us", "_since_us", "_world", "shift_us")

    def __init__(self, world: World, offset_us: int, drift_ppm: int, bound_us: int | None) -> None:
        self._world = world
        self._offset_us = offset_us
        self._drift_ppm = drift_ppm
        self._since_us = world.now_us
        self._bound_us = bound_us
        self._last_us = 0
        #: The error that a timeline adds. It may exceed the bound.
        self.shift_us = 0

    def read_us(self) -> int:
        """Return the time that the clock shows, in microseconds."""
        now_us = self._world.now_us
        offset_us = self._offset_us + (now_us - self._since_us) * self._drift_ppm // 1_000_000
        bound_us = self._bound_us
        if bound_us is None:
            return now_us + offset_us + self.shift_us
        if offset_us > bound_us:
            offset_us = bound_us
        elif offset_us < -bound_us:
            offset_us = -bound_us
        shown_us = now_us + offset_us + self.shift_us
        if shown_us < self._last_us:
            return self._last_us
        self._last_us = shown_us
        return shown_us

    def shift(self, shift_us: int) -> None:
        """Jump, also backwards, so that the clock is off by `shift_us` more than its own error."""
        self._last_us += shift_us - self.shift_us
        self.shift_us = shift_us

    def step(self, offset_us: int) -> None:
        """Set the clock to another offset. A bounded clock stands still instead of going back."""
        self._offset_us = offset_us
        self._since_us = self._world.now_us


class Stopwatch:
    """A client's monotonic clock. It starts at any number, and drifts until it has gained or lost `bound_us`."""

    __slots__ = ("_bound_us", "_drift_ppm", "_origin_us", "_start_us", "_world")

    def __init__(self, world: World, origin_us: int, drift_ppm: int, bound_us: int) -> None:
        self._world = world
        self._origin_us = origin_us
        self._start_us = world.now_us
        self._drift_ppm = drift_ppm
        self._bound_us = bound_us

    def read_us(self) -> int:
        """Return what the stopwatch shows, in microseconds."""
        passed_us = self._world.now_us - self._start_us
        gained_us = passed_us * self._drift_ppm // 1_000_000
        return self._origin_us + passed_us + max(-self._bound_us, min(gained_us, self._bound_us))

    def when_us(self, shown_us: int) -> int:
        """Return the first true time, from now on, at which the stopwatch shows at least `shown_us`."""
        # Round up. An event that comes a microsecond early finds nothing due, and would schedule itself for the same
        # time for ever.
        counted_us = shown_us - self._origin_us
        passed_us = -(-counted_us * 1_000_000 // (1_000_000 + self._drift_ppm))
        passed_us = max(counted_us - self._bound_us, min(passed_us, counted_us + self._bound_us))
        return max(self._start_us + passed_us, self._world.now_us)
