"""The lock of a blocking client."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Coroutine
from types import TracebackType
from typing import Any, Self, TypeVar

from quorumcache.client.exact.locks import Hold, Lock
from quorumcache.client.sync.wrappers import Run, documented_as
from quorumcache.client.values.durations import Duration
from quorumcache.errors import Misuse, QuorumCacheError

T = TypeVar("T")


@documented_as(Lock)
class SyncLock:
    def __init__(self, lock: Lock, run: Run) -> None:
        """Internal: use `SyncClient.lock`."""
        self._twin = lock
        self._run = run

    @property
    def token(self) -> int:
        return self._hold().token

    @property
    def left(self) -> float:
        return self._twin._left_s(self._hold())

    def acquire(self) -> int:
        return self._or_give_up(self._twin._acquire, Hold(threading.current_thread()))

    def extend(self, ttl: Duration | None = None) -> int:
        return self._run(self._twin._extend(self._hold(is_told=True), ttl))

    def release(self) -> bool:
        return self._or_give_up(self._twin._release, self._hold(is_told=True))

    def __enter__(self) -> Self:
        self.acquire()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        hold = self._hold(is_told=True)
        if hold.is_taken:
            self._or_give_up(lambda hold: self._twin._end_block(hold, value), hold)

    def _hold(self, *, is_told: bool = False) -> Hold:
        return self._twin._hold_of(threading.current_thread(), is_told=is_told)

    def _or_give_up(self, call: Callable[[Hold], Coroutine[Any, Any, T]], hold: Hold) -> T:
        """Run `call(hold)`. After an interrupt, release the lock: the call may have ended already, or never begun."""
        try:
            return self._run(call(hold))
        except QuorumCacheError:
            raise
        except BaseException:
            hold.end()
            with contextlib.suppress(Misuse):  # The client is closed, so nothing renews the lock.
                self._run(self._twin._give_up(hold))
            raise
