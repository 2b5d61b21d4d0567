"""Keeps a background job from taking more than half of an event loop's time.

In each loop iteration, a client gets one millisecond (fair_scheduler.py), and one step of a recovery takes much
longer. If the recovery took a step in every iteration, the client's writes would wait for seconds. They could then be
older than the node's floor, and the node would refuse them.
"""

import asyncio
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

#: Shorter rests are saved up, because timers are not precise enough for them.
REST_S_MIN: Final = 0.005


class Background:
    """Measures the steps of one job. Await `give_way` before each step."""

    def __init__(self, clock_s: Callable[[], float] = time.perf_counter) -> None:
        self._clock_s = clock_s
        self._rest_until_s = 0.0

    @contextmanager
    def working(self) -> Iterator[None]:
        """Measure the block as one step."""
        began_s = self._clock_s()
        yield
        self._rest_until_s = max(self._rest_until_s, began_s) + 2 * (self._clock_s() - began_s)

    async def give_way(self) -> None:
        """Rest for as long as the last steps took."""
        while (left_s := self._rest_until_s - self._clock_s()) > REST_S_MIN:  # noqa: ASYNC110 - other tasks add rest
            await asyncio.sleep(left_s)
