"""Queues the calls that a client cannot send yet, and refuses some of them if the cluster is overloaded.

A client limits its operations in flight. That limit is its *window*, and further calls wait here for a place in it. A
long queue alone is no overload: a program may start 100,000 calls at once, and wait for all of them. The client is
overloaded only if its queue is slow and still grows. The client then refuses the calls that have waited too long.
Deletes may wait longer, because a refused delete leaves an old value in the cache (§14b).
"""

import asyncio
import math
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from contextvars import Context, ContextVar
from typing import Final, Protocol

from quorumcache.errors import QuorumCacheError, Unavailable

#: A queue is slow if its first call has waited for this long. Under overload, a call that waits longer is refused.
WAIT_S_MAX: Final = 0.5
#: The same for a delete, because a refused invalidation leaves an old value in the cache.
DELETE_WAIT_S_MAX: Final = 3.0
#: A slow queue means overload when the open calls have grown by this share, and by `GROWTH_MIN` more.
GROWTH: Final = 0.25
GROWTH_MIN: Final = 2
#: The overload is over when no call was refused for this long.
CALM_S: Final = 2.0
LOOK_S: Final = 0.1
#: The speed of a queue is measured over so many looks.
_LOOKS_KEPT: Final = 20

OVERLOADED: Final = (
    "nothing was sent, because the cluster is overloaded: calls come faster than they end. Try again after a pause. "
    "If this lasts, call less often, let many callers share one client, or give nodes and clients more processors"
)

#: Whether the running task continues a call that has begun.
has_begun: Final = ContextVar("has_begun", default=False)
#: How long the task's calls may wait under overload.
overload_wait_s: Final = ContextVar("overload_wait_s", default=WAIT_S_MAX)


def unrefused() -> AbstractContextManager[None]:
    """Let operations go before new calls, and never refuse them. That would waste work that is done."""
    return _setting(has_begun, True)


def deleting() -> AbstractContextManager[None]:
    """Let operations keep their order, but refuse them last."""
    return _setting(overload_wait_s, DELETE_WAIT_S_MAX)


@contextmanager
def _setting[T](variable: ContextVar[T], value: T) -> Iterator[None]:
    token = variable.set(value)
    try:
        yield
    finally:
        variable.reset(token)


class Waiter(Protocol):
    """A call in the queue. None of its methods may raise."""

    #: Under overload, the call is refused after this wait. It may be infinite.
    overload_wait_s: float

    @property
    def value_bytes(self) -> int:
        """The bytes of values that the next operation sends. Defined only until the call is done."""

    @property
    def is_read(self) -> bool:
        """Whether the next operation only reads, so that it may pass writes. Defined only until the call is done."""

    def done(self) -> bool:
        """Return whether the call needs no further place, or its caller has left."""

    def begin(self) -> None:
        """Begin the next operation, for which a place has been taken."""

    def refuse(self) -> None:
        """End the call because of overload."""

    def close(self, error: QuorumCacheError) -> None:
        """End the call, because the client is closed."""


class QueuedCall:
    """The `Waiter` of a task, which awaits `future` and then has one place."""

    value_bytes = 0
    is_read = False

    def __init__(self, overload_wait_s: float) -> None:
        self.overload_wait_s = overload_wait_s
        self.has_place = False
        self.future: asyncio.Future[QuorumCacheError | None] = asyncio.get_running_loop().create_future()

    def done(self) -> bool:
        return self.future.done()

    def begin(self) -> None:
        self.has_place = True
        self.future.set_result(None)

    def refuse(self) -> None:
        self.future.set_result(Unavailable(OVERLOADED))

    def close(self, error: QuorumCacheError) -> None:
        self.future.set_result(error)


class CallQueue:
    """Waiters in order of arrival.

    `open_count()` returns the number of calls that run or wait. `is_saturated()` returns whether the queue waits
    because of load, and not because the nodes pause.
    """

    def __init__(self, open_count: Callable[[], int], is_saturated: Callable[[], bool]) -> None:
        #: Each waiter with the time of its arrival.
        self.waiters: deque[tuple[float, Waiter]] = deque()
        self.is_overloaded = False
        self.refused_count = 0
        #: The open calls of tasks that have just been served. They are no further demand, however many they are.
        self.sequels_count = 0
        self._open_count = open_count
        self._is_saturated = is_saturated
        self._served_count = 0
        #: The time and `_served_count` at the last looks.
        self._progress: deque[tuple[float, int]] = deque(maxlen=_LOOKS_KEPT)
        self._recent_counts: deque[int] = deque(maxlen=round(WAIT_S_MAX / LOOK_S))
        self._open_count_max = math.inf
        self._calm_at_s = 0.0
        self._timer: asyncio.TimerHandle | None = None

    @property
    def expected_wait_s(self) -> float:
        """How long a further call would wait, at the queue's recent speed. Running calls count as served."""
        if not self.waiters:
            return 0.0
        since_s, before_count = self._progress[0]
        served_count = max(self._served_count - before_count, self._open_count() - len(self.waiters), 1)
        return len(self.waiters) / served_count * (asyncio.get_running_loop().time() - since_s)

    def join(self, waiter: Waiter) -> None:
        """Put `waiter` at the end."""
        now_s = asyncio.get_running_loop().time()
        if not self.waiters:
            self._progress.clear()
            self._progress.append((now_s, self._served_count))
        self.waiters.append((now_s, waiter))
        if self._timer is None:
            self._look_later()

    def pop(self) -> Waiter:
        """Remove and return the first waiter, which has been served."""
        self._served_count += 1
        return self.waiters.popleft()[1]

    def note_refusal(self) -> None:
        """Count a refused call, and stay overloaded for `CALM_S`."""
        self.refused_count += 1
        self.is_overloaded, self._calm_at_s = True, asyncio.get_running_loop().time() + CALM_S

    def stop(self) -> None:
        """Cancel the timer."""
        if self._timer is not None:
            self._timer.cancel()

    def _look_later(self) -> None:
        self._timer = asyncio.get_running_loop().call_later(LOOK_S, self._look, context=Context())

    def _look(self) -> None:
        waiters = self.waiters
        now_s = asyncio.get_running_loop().time()
        while waiters and waiters[0][1].done():
            waiters.popleft()
        self._progress.append((now_s, self._served_count))
        self._recent_counts.append(open_count := self._open_count() - self.sequels_count)
        is_slow = bool(waiters) and waiters[0][0] < now_s - WAIT_S_MAX
        if not is_slow:
            self._open_count_max = math.inf
        elif self._open_count_max == math.inf and self._is_saturated():
            # A single count could miss the callers that are between two calls.
            self._open_count_max = max(self._recent_counts) + GROWTH * self._open_count() + GROWTH_MIN
        if self.is_overloaded or open_count > self._open_count_max:
            self._refuse_older(now_s)
            self.is_overloaded = now_s < self._calm_at_s
        self._timer = None
        if waiters or self.is_overloaded:
            self._look_later()

    def _refuse_older(self, now_s: float) -> None:
        waiters = self.waiters
        kept = []
        while waiters and waiters[0][0] < now_s - WAIT_S_MAX:
            since_s, waiter = first = waiters.popleft()
            if waiter.done():
                continue
            if now_s - since_s > waiter.overload_wait_s:
                self.note_refusal()
                waiter.refuse()
            else:
                kept.append(first)
        waiters.extendleft(reversed(kept))
