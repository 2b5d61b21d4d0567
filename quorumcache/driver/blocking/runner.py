"""Lets the methods of `Client` run on the blocking driver. Nothing here suspends, so one step ends a coroutine."""

import math
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine, Sequence
from concurrent.futures import Future
from contextlib import AbstractAsyncContextManager, nullcontext
from typing import Any, NoReturn, Protocol

from quorumcache.core.client.outcome import Outcome
from quorumcache.core.client.read.copies import Copies
from quorumcache.driver.namespace.runners import DirectRunner, Spawned
from quorumcache.driver.runtime.base import BaseEngine
from quorumcache.driver.runtime.clock import now_us
from quorumcache.driver.runtime.connection import Connection
from quorumcache.driver.runtime.requests import (
    Request,
)
from quorumcache.errors import Misuse


class CoroutineRunner(Protocol):
    """Runs a coroutine to its end on the client's loop."""

    def __call__[R](self, coroutine: Coroutine[Any, Any, R], /) -> R:
        """Return the coroutine's result."""
        ...


class Loop(Protocol):
    """The client's event loop, as another thread sees it."""

    def run[T](self, coroutine: Coroutine[Any, Any, T], /) -> T: ...
    def submit[T](self, coroutine: Coroutine[Any, Any, T], /) -> Future[T]: ...


def closed_meanwhile() -> Misuse:
    """Return the error for a call that `close` has cut short."""
    return Misuse("this client was closed while the call ran: a write may have taken effect or not")


class LimitReached(TimeoutError):
    """The driver's `limit_us` has passed. A signal's handler may raise a TimeoutError too."""


class Driver(Protocol):
    """Runs one call at a time in the caller's thread. `BlockingDriver` explains the members."""

    is_in_use: bool
    is_retired: bool
    is_orderly: bool
    limit_us: float
    copies: Copies

    @property
    def engine(self) -> BaseEngine: ...
    def is_ready(self) -> bool: ...
    def run(
        self, requests: Sequence[Request], indexes: Sequence[int], outcomes: list[Any], in_loop: CoroutineRunner
    ) -> None: ...
    def end_call(self) -> None: ...


class DriverKeeper(ABC):
    """Has the driver of one client in one process."""

    def __init__(self) -> None:
        self.driver: Driver | None = None
        #: One item for each short call that is running. Only a thread that finds itself alone may use the driver. This
        #: is no lock, because an interrupt could leave a lock held.
        self.callers: list[None] = []
        #: The calls that ran on a blocking driver.
        self.calls_count = 0

    @abstractmethod
    def driver_for(self, main: BaseEngine) -> Driver | None:
        """Return the driver for a lone call, if there is one. This never waits."""

    @abstractmethod
    def close(self) -> None:
        """End the driver, because the client is closed."""


class Interrupted(BaseException):
    """Carries an exception from the driver past the client's own handlers, which would take it for an outage."""

    def __init__(self, error: Exception) -> None:
        self.error = error


class NeedsNodes(BaseException):
    """The scope's memory is not enough for a call. It has had no effect."""


class MemoryRunner(DirectRunner):
    def __init__(self, connection: Connection, thread: Loop) -> None:
        super().__init__(connection, None)
        self._thread = thread

    async def open(self) -> BaseEngine:
        raise NeedsNodes

    def one(self, request: Request, *, is_write: bool) -> NoReturn:
        raise NeedsNodes

    def limit(self, seconds: float | None) -> AbstractAsyncContextManager[object]:
        return nullcontext()

    async def in_loop[T](self, work: Coroutine[Any, Any, T]) -> T:
        work.close()
        raise NeedsNodes

    async def pause(self, seconds: float) -> None:
        raise NeedsNodes

    def spawn[T](self, work: Coroutine[Any, Any, T]) -> Spawned[T]:
        return self._thread.submit(work)


class DriverConnection(Connection):
    """Shares the counts of a connection, but has the driver's engine, and does not own it."""

    def __init__(self, connection: Connection, engine: BaseEngine) -> None:
        vars(self).update(vars(connection))
        self.engine = engine

    def __del__(self, _warn: object = None) -> None:
        """Leave the engine to its driver."""


class BlockingRunner(DirectRunner):
    """Runs each operation once, and blocks until it has ended."""

    def __init__(self, connection: Connection, driver: Driver, thread: Loop) -> None:
        super().__init__(connection, None)
        self._driver = driver
        self._thread = thread
        self._in_loop = thread.run

    @property
    def copies(self) -> Copies:
        return self._driver.copies

    def spawn[T](self, work: Coroutine[Any, Any, T]) -> Spawned[T]:
        return self._thread.submit(work)

    async def open(self) -> BaseEngine:
        return self._driver.engine

    async def one(self, request: Request, *, is_write: bool) -> Outcome:
        outcomes: list[Any] = [None]
        self._block(self._driver.run, (request,), (0,), outcomes, self._in_loop)
        outcome: Outcome = outcomes[0]
        return outcome

    async def some(self, requests: Sequence[Request], indexes: Sequence[int], outcomes: list[Any]) -> list[Outcome]:
        self._block(self._driver.run, requests, indexes, outcomes, self._in_loop)
        return outcomes

    def limit(self, seconds: float | None) -> AbstractAsyncContextManager[object]:
        return _Limit(self._driver, math.inf if seconds is None else now_us() + seconds * 1e6)

    async def in_loop[T](self, work: Coroutine[Any, Any, T]) -> T:
        return self._in_loop(work)

    async def pause(self, seconds: float) -> None:
        left_s = (self._driver.limit_us - now_us()) / 1e6
        self._block(time.sleep, max(0.0, min(seconds, left_s)))
        if left_s <= seconds:
            raise LimitReached

    @staticmethod
    def _block(function: Callable[..., None], *arguments: object) -> None:
        try:
            function(*arguments)
        except LimitReached:
            raise
        except Exception as error:  # noqa: BLE001 - the dispatcher raises it
            raise Interrupted(error) from None


class _Limit:
    """Lets the driver's operations raise TimeoutError at `end_us`, or earlier if an outer limit says so."""

    __slots__ = ("_driver", "_end_us", "_outer_us")

    def __init__(self, driver: Driver, end_us: float) -> None:
        self._driver = driver
        self._end_us = end_us
        self._outer_us = driver.limit_us

    async def __aenter__(self) -> None:
        self._driver.limit_us = min(self._outer_us, self._end_us)

    async def __aexit__(self, *_: object) -> None:
        self._driver.limit_us = self._outer_us
