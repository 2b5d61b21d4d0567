"""Lets a simulated node answer several requests together, as a real node does with the requests of one frame.

The node then signs all its votes and grants together (§17).
"""

import random
from collections.abc import Callable
from typing import Final

from quorumcache.core import messages as m
from sim.base.clock import World

#: A vote or lock is answered alone with this probability. Otherwise the node waits for further requests, for one of
#: these times.
_ALONE: Final = 0.2
_WAITS_US: Final = (500, 2_000, 8_000)
#: At most this many requests wait.
_COUNT_MAX: Final = 300


#: Requests, each with its sender.
Frame = list[tuple[int, m.Request]]


class Frames:
    """The requests that wait at one node. `answer` gets them when the wait is over."""

    def __init__(self, world: World, draw: random.Random, answer: Callable[[Frame], None]) -> None:
        self._world = world
        self._draw = draw
        self._answer = answer
        self._waiting: Frame = []

    def takes(self, source: int, request: m.Request) -> bool:
        """Return whether `request` waits for others. If not, the caller has to answer it at once."""
        if not self._waiting:
            if not isinstance(request, m.Vote | m.Lock) or self._draw.random() < _ALONE:
                return False
            self._world.at(self._world.now_us + self._draw.choice(_WAITS_US), self._end_wait, self._waiting)
        elif len(self._waiting) >= _COUNT_MAX:
            return False
        self._waiting.append((source, request))
        return True

    def clear(self) -> None:
        """Drop the waiting requests, because the node has crashed."""
        self._waiting = []

    def _end_wait(self, frame: Frame, _second: object) -> None:
        if frame is self._waiting:
            self._waiting = []
            self._answer(frame)
