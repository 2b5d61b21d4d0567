"""Lets hours pass quickly: while nothing happens, the timers of regular upkeep fire seldom.

Only nodes, pings and a client's cleaning have such timers. Messages and all other timers keep their times.
"""

import asyncio
from abc import abstractmethod
from collections.abc import Callable
from typing import Any, Final

from sim.base.clock import World
from sim.programs.cores import CoreProcess

#: The time after a fault or a new client in which all timers are punctual. Timeouts and recoveries end within it.
_ALERT_US: Final = 30_000_000
#: After that, a timer is late by this time at most, plus this share of the time since the last call.
_LATENESS_US: Final = 5_000_000
_LATE_SHARE: Final = 0.1


class Idleness:
    """Holds back timers of upkeep, unless a client `has_calls` under way."""

    def __init__(self, world: World, has_calls: Callable[[], bool]) -> None:
        self._world = world
        self._has_calls = has_calls
        self._ended_us = self._released_us = self._due_us = world.now_us
        self._held: list[Callable[[], None]] = []

    @property
    def has_begun(self) -> bool:
        """Whether timers may be late."""
        return self._world.now_us - self._ended_us > _ALERT_US and not self._has_calls()

    def end(self) -> None:
        """Keep all timers punctual for a while."""
        self._ended_us = self._world.now_us
        self.release()

    def release(self) -> None:
        """Let the held timers run, because a client needs the nodes."""
        self._released_us = self._world.now_us
        self._schedule_held()

    def hold(self, schedule: Callable[[], None]) -> None:
        """Call `schedule` later."""
        if not self._held:
            now_us = self._world.now_us
            self._due_us = now_us + _LATENESS_US + round((now_us - self._released_us) * _LATE_SHARE)
            self._world.at(self._due_us, self._on_timer)
        self._held.append(schedule)

    def _on_timer(self, *_unused: None) -> None:
        if self._world.now_us >= self._due_us:
            self._schedule_held()

    def _schedule_held(self) -> None:
        held, self._held = self._held, []
        for schedule in held:
            schedule()


class IdlingProcess(CoreProcess):
    """A process whose upkeep follows `idleness`. The other arguments are those of `Process`."""

    def __init__(self, idleness: Idleness, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._idleness = idleness

    @abstractmethod
    def _is_upkeep(self, handle: asyncio.TimerHandle) -> bool:
        """Return whether the timer may be late."""

    def _schedule(self, handle: asyncio.TimerHandle) -> None:
        schedule = super()._schedule
        if self._idleness.has_begun and self._is_upkeep(handle):
            self._idleness.hold(lambda: schedule(handle))
        else:
            schedule(handle)
