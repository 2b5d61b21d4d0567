"""Keeps long pipelines from filling the client's queue, in which the commands of all other connections wait (§14b).

Long pipelines wait here, and together hold one place in that queue. If short requests share busy nodes with them, each
round also waits for all running commands. Otherwise each round trip of a script would queue behind a full window.
"""

import asyncio
import math
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from quorumcache.driver.flow.window import COUNT_MAX, GATEWAY_WAIT_S_MAX, Window
from quorumcache.errors import QuorumCacheError

#: A pipeline with more commands is long.
SHORT_PIPELINE_MAX: Final = 8
#: A transaction with up to this many commands counts as one command, because it needs one commit.
SHORT_TRANSACTION_MAX: Final = 32
#: In each round, pipelines begin until they have this many commands.
_ROUND_COMMANDS: Final = 128
#: A round waits at most this long for running commands.
_GIVE_WAY_S_MAX: Final = 4.0
_LOOK_S: Final = 0.005
#: Rounds give way for this long after nodes were busy and a short request came. Giving way relieves the nodes at once.
_RECENT_S: Final = 10.0


class LongPipelines:
    """The long pipelines of a gateway that have not begun. Each connection has at most one."""

    def __init__(self, window: Callable[[], Window]) -> None:
        self._window = window
        self._loop = asyncio.get_running_loop()
        #: The function that begins a pipeline -> its number of commands, and the time of its arrival.
        self._waiting: dict[Callable[[], None], tuple[int, float]] = {}
        #: The running pipelines, each as the function that its connection passes to `leave`. A short one has its number
        #: of commands, and a long one 0.
        self._running: dict[Callable[[], None], int] = {}
        self._short_count = 0
        #: When nodes were last seen busy, and when the last short request began.
        self._busy_s = self._short_s = -math.inf
        self._left_count = _ROUND_COMMANDS
        self._task: asyncio.Task[None] | None = None

    def turns_away(self, count: int) -> bool:
        """Return whether overload refuses `count` commands that came together."""
        window = self._window()
        if count <= SHORT_PIPELINE_MAX:
            # Long pipelines alone never make the queue so long. The commands of a pipeline may share one place in it.
            return max(window.waiting_count, self._short_count) > COUNT_MAX and window.is_late(1)
        if self._waiting and window.is_busy:
            _, since_s = next(iter(self._waiting.values()))
            if self._loop.time() - since_s > GATEWAY_WAIT_S_MAX / 2:
                return True
        return window.turns_away(count)

    def admit(self, count: int, begin: Callable[[], None]) -> bool:
        """Return whether `count` commands may begin at once. If not, call `join`. Call `leave` at their end."""
        if count <= SHORT_PIPELINE_MAX:
            self._short_s = self._loop.time()
        elif self._waiting or self._left_count <= 0:
            return False
        else:
            self._left_count -= count
        self._note_running(begin, count if count <= SHORT_PIPELINE_MAX else 0)
        return True

    def _note_running(self, begin: Callable[[], None], short_count: int) -> None:
        self._short_count += short_count - self._running.get(begin, 0)
        self._running[begin] = short_count

    def join(self, count: int, begin: Callable[[], None]) -> None:
        """Call `begin` when its `count` commands may run. It must not raise."""
        self._short_count -= self._running.pop(begin, 0)
        self._waiting[begin] = count, self._loop.time()
        self._task = self._task or self._loop.create_task(self._run_rounds())

    def leave(self, begin: Callable[[], None]) -> None:
        """Forget commands that have ended, or whose client has left."""
        self._short_count -= self._running.pop(begin, 0)
        self._waiting.pop(begin, None)

    async def stop(self) -> None:
        """Begin no further pipeline."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])

    async def _run_rounds(self) -> None:
        while self._waiting:
            window = self._window()
            with suppress(QuorumCacheError):  # The client is closed, and each command gets that error as its reply.
                await window.wait()
                window.leave(1)
            await self._give_way()
            self._left_count = _ROUND_COMMANDS
            while self._waiting and self._left_count > 0:
                begin = next(iter(self._waiting))
                self._left_count -= self._waiting.pop(begin)[0]
                self._note_running(begin, 0)
                begin()
            await asyncio.sleep(0)  # The executor puts the commands into the queue.
        self._task = None

    async def _give_way(self) -> None:
        """Wait for the commands that are running, if short requests have to share busy nodes."""
        now_s = self._loop.time()
        if self._window().is_busy:
            self._busy_s = now_s
        if now_s < min(self._busy_s, self._short_s) + _RECENT_S:
            earlier = list(self._running)
            end_s = now_s + _GIVE_WAY_S_MAX
            while not self._running.keys().isdisjoint(earlier) and self._loop.time() < end_s:  # noqa: ASYNC110
                await asyncio.sleep(_LOOK_S)
