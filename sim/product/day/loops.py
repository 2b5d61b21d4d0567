"""The habits of real programs: eager tasks, functions that block the loop, and cancellation at any `await`."""

import asyncio
import random
import types
from collections.abc import Coroutine, Generator
from typing import Any

from sim.machines.process import Process


class ProgramProcess(Process):
    """The process of one client."""

    #: Whether a new task takes its first step at once, as with `asyncio.eager_task_factory`.
    is_eager = False

    def create_task[T](self, coro: Coroutine[Any, Any, T], **options: Any) -> asyncio.Task[T]:
        task = super().create_task(coro, **options)
        if self.is_eager and asyncio._get_running_loop() is self:
            if (outer := asyncio.current_task()) is not None:
                asyncio._leave_task(self, outer)
            self._ready.pop()._run()
            if outer is not None:
                asyncio._enter_task(self, outer)
        return task

    def calculate(self, duration_s: float) -> None:
        """Block the loop. The rest of the running callback sees later clocks, and its messages leave later."""
        self.spent_us = self.ahead_us = self.ahead_us + round(duration_s * 1e6)
        self.is_paused = self.ahead_us > 0

    def _iterate(self, _first: None, _second: None) -> None:
        super()._iterate(None, None)
        if blocked_us := self.ahead_us:
            self.spent_us = self.ahead_us = 0
            self.world.at(self.world.now_us + blocked_us, self._resume)


class Cancellation:
    """Cancels one call: as one of its waits begins, up to `delay_s_max` later, or just as that wait ends.

    If it `repeats`, it cancels each further wait too, as the cancel scopes of anyio and Starlette do.
    """

    def __init__(self, draw: random.Random, delay_s_max: float, *, repeats: bool) -> None:
        self.has_happened = False
        self._waits_left = int(draw.expovariate(0.6))
        self._delay_s = draw.choice((0, draw.uniform(0, delay_s_max), None))
        self._repeats = repeats
        self._task: asyncio.Task[Any] | None = None

    @types.coroutine
    def around[T](self, work: Coroutine[Any, Any, T]) -> Generator[Any, None, T]:
        """Await `work` in the running task."""
        self._task = asyncio.current_task()
        try:
            awaited = work.send(None)
            while True:
                self._on_wait(awaited)
                try:
                    yield awaited
                except (Exception, asyncio.CancelledError) as error:  # noqa: BLE001 - `work` gets it
                    awaited = work.throw(error)
                else:
                    awaited = work.send(None)
        except StopIteration as stop:
            result: T = stop.value
            return result
        finally:
            if self._task is not None:
                while self._task.cancelling():
                    self._task.uncancel()
            self._task = None

    def _on_wait(self, awaited: asyncio.Future[Any] | None) -> None:
        loop = asyncio.get_running_loop()
        if self.has_happened and self._repeats:
            loop.call_soon(self._cancel)
        elif self._waits_left == 0:
            if self._delay_s:
                loop.call_later(self._delay_s, self._cancel)
            elif self._delay_s is None and awaited is not None:
                awaited.add_done_callback(lambda _: self._cancel())
            else:
                loop.call_soon(self._cancel)
        self._waits_left -= 1

    def _cancel(self) -> None:
        if self._task is not None:
            self.has_happened = True
            self._task.cancel()
