"""Chooses the driver for each short call of a `SyncClient`.

A call that is alone runs on the blocking driver, if that is open. All other calls run in the event loop, which sends
those of several threads in one batch.
"""

import asyncio
import copy
import math
from collections.abc import Callable, Coroutine
from typing import Any

from quorumcache.client.client import Client
from quorumcache.client.sync.loop_thread import LoopThread
from quorumcache.driver.blocking.agent_driver import AgentKeeper
from quorumcache.driver.blocking.runner import (
    BlockingRunner,
    CoroutineRunner,
    Driver,
    DriverConnection,
    DriverKeeper,
    Interrupted,
    MemoryRunner,
    NeedsNodes,
)
from quorumcache.driver.namespace.operations import Operations, operations_of
from quorumcache.driver.runtime.base import BaseEngine
from quorumcache.driver.runtime.process import this_process
from quorumcache.driver.scopes.scope import SCOPE, scope_of
from quorumcache.driver.worker.engine import WorkerEngine


def client_on(driver: Driver, client: Client, thread: LoopThread) -> Client:
    """Return a copy of `client` whose operations block on `driver`."""
    connection = DriverConnection(operations_of(client).connection, driver.engine)
    other = copy.copy(client)
    other._operations = operations_of(client).through(connection, BlockingRunner(connection, driver, thread))
    return other


def client_in_memory(client: Client, thread: LoopThread) -> Client:
    """Return a copy of `client` that raises NeedsNodes in place of each wait."""
    other = copy.copy(client)
    connection = operations_of(client).connection
    other._operations = operations_of(client).through(connection, runner := MemoryRunner(connection, thread))
    operations_of(other).runner = runner
    return other


class Dispatcher:
    """Runs the calls of one `SyncClient`. The clients from its `namespace` method share the drivers."""

    def __init__(self, client: Client, thread: LoopThread, keepers: dict[int, DriverKeeper] | None = None) -> None:
        self._client = client
        self._connection = operations_of(client).connection
        self.thread = thread
        #: Does `thread.run`. The simulator replaces that method later, and a bound one would not follow.
        self.in_loop: CoroutineRunner = lambda coroutine: thread.run(coroutine)
        self._keepers = {this_process(): self._new_keeper()} if keepers is None else keepers  # By process.
        self._on_driver: tuple[Driver, Client] | None = None
        self._in_memory: tuple[BaseEngine, Client] | None = None
        self._connection.on_restart(self.drop_drivers)

    def of(self, client: Client) -> Dispatcher:
        """Return the dispatcher for a client with other settings, over the same connection."""
        return Dispatcher(client, self.thread, self._keepers)

    def with_operations(self, operations: Operations) -> Dispatcher:
        """Do `of` for a client that has `operations`."""
        other = copy.copy(self._client)
        other._operations = operations
        return self.of(other)

    @property
    def keeper(self) -> DriverKeeper:
        """The keeper of this process."""
        process = this_process()
        return self._keepers.get(process) or self._first_keeper(process)

    def _first_keeper(self, process: int) -> DriverKeeper:
        keeper = self._keepers.setdefault(process, self._new_keeper())
        connection = self._connection
        if connection.resumed and connection.engine.is_copied and not connection.is_closed:
            self.thread.submit(connection.open())  # The calls of an agent's worker may never need the event loop.
        return keeper

    def drop_drivers(self) -> None:
        """Let the next call choose its driver again, because the connection leads to another cluster."""
        if (keeper := self._keepers.pop(this_process(), None)) is not None:
            keeper.close()

    def _new_keeper(self) -> DriverKeeper:
        if isinstance(self._connection.engine, WorkerEngine):
            return AgentKeeper(self._connection)
        from quorumcache.driver.blocking.keeper import NodeKeeper  # A worker must not load the network code.

        return NodeKeeper()

    def run[T](
        self, call: Callable[[Client], Coroutine[Any, Any, T]], without_driver: Callable[[], T] | None = None
    ) -> T:
        """Return the result of `call(client)`. It may await nothing but the operations of `client`.

        If the call cannot have the blocking driver, `without_driver` gives the result, or else the event loop.
        """
        keeper = self.keeper
        main = self._connection.engine
        callers = keeper.callers
        try:
            callers.append(None)
            # An operation or a loader in the loop has to know of this call: a write may have to wait behind an earlier
            # write whose caller has left, or overtake the loader.
            if len(callers) == 1 and main.window.is_idle and not main.loads and not main.knowledge.is_releasing:
                driver = keeper.driver_for(main)
                if driver is not None and not (main.has_begun and asyncio._get_running_loop() is main.loop):
                    try:
                        driver.is_in_use = True
                        if driver.is_ready():
                            keeper.calls_count += 1
                            return self._run_on(driver, call)
                    finally:
                        if not driver.is_orderly:
                            driver.is_retired = True
                        driver.is_in_use = False
            return self.thread.run(call(self._client)) if without_driver is None else without_driver()
        finally:
            callers.pop()

    def run_in_scope[T](self, call: Callable[[Client], Coroutine[Any, Any, T]]) -> T:
        """Do `run` for a read that a scope may answer."""
        if SCOPE.get() is not None and (result := self.without_waiting(call)):
            return result[0]
        return self.run(call)

    def without_waiting[T](self, call: Callable[[Client], Coroutine[Any, Any, T]], is_write: bool = False) -> list[T]:
        """Return the result of a read or write in a list, if the scope answers or defers it. Otherwise do nothing.

        That needs no driver, so it also works beside the calls of other threads.
        """
        scope = scope_of(operations_of(self._client))
        engine = self._connection.engine
        if scope is None or (is_write and not scope.defers) or engine.closed:
            return []
        if (in_memory := self._in_memory) is None or in_memory[0] is not engine:
            in_memory = self._in_memory = engine, client_in_memory(self._client, self.thread)
        try:
            call(in_memory[1]).send(None)
        except StopIteration as end:
            return [end.value]
        except NeedsNodes:
            return []
        raise AssertionError("a call in a scope's memory awaited something else than an operation")

    def _run_on[T](self, driver: Driver, call: Callable[[Client], Coroutine[Any, Any, T]]) -> T:
        on_driver = self._on_driver
        if on_driver is None or on_driver[0] is not driver:
            on_driver = self._on_driver = driver, client_on(driver, self._client, self.thread)
        driver.limit_us = math.inf
        try:
            call(on_driver[1]).send(None)
        except StopIteration as end:
            value: T = end.value
            return value
        except Interrupted as interrupted:
            raise interrupted.error from interrupted.error.__cause__
        finally:
            driver.end_call()
        raise AssertionError("a call on the blocking driver awaited something else than an operation")
