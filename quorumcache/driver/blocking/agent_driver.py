"""The blocking driver of a worker: a lone short call waits on a socket of its own, and needs no thread.

If that socket cannot take the call, it goes to the event loop. So outages and their errors exist only there.
"""

import asyncio
import atexit
import math
import select
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final
from weakref import WeakSet

from quorumcache.driver.blocking.runner import CoroutineRunner, DriverKeeper, LimitReached
from quorumcache.driver.runtime.base import BaseEngine
from quorumcache.driver.runtime.bulk import NOT_BEGUN, run_many
from quorumcache.driver.runtime.clock import now_us
from quorumcache.driver.runtime.connection import Connection
from quorumcache.driver.runtime.outcomes import failure_of
from quorumcache.driver.runtime.process import this_process
from quorumcache.driver.runtime.recent import new_copies
from quorumcache.driver.runtime.requests import Request
from quorumcache.driver.runtime.statistics import Statistics
from quorumcache.driver.worker import messages as w
from quorumcache.driver.worker.blocking import BlockingSocket, SocketFailed
from quorumcache.driver.worker.channel import SETTLE_S_MAX
from quorumcache.driver.worker.engine import WorkerEngine
from quorumcache.driver.worker.translation import message_of, outcome_of
from quorumcache.errors import Unavailable

#: If the agent takes longer to greet, the call goes to the event loop.
_GREETING_US_MAX: Final = 500_000
_DRIVERS: Final[WeakSet[AgentDriver]] = WeakSet()


@atexit.register
def _send_last_counts() -> None:
    """Tell the agents the last hits and misses. Few programs close their client, and no backend does."""
    for driver in list(_DRIVERS):
        driver.engine.knowledge.calls.report()


class AgentKeeper(DriverKeeper):
    """Keeps the driver of one client in one process."""

    driver: AgentDriver | None

    def __init__(self, connection: Connection) -> None:
        super().__init__()
        self._connection = connection
        self._is_closed = False

    def driver_for(self, main: BaseEngine) -> AgentDriver | None:
        assert isinstance(main, WorkerEngine)
        has_agent = main.knowledge.is_described and not main.lacks_agent
        if self._is_closed or not has_agent or not hasattr(select, "poll"):
            return None
        if self.driver is None or self.driver.is_retired or self.driver.engine is not main:
            self.driver = AgentDriver(self._connection, main, self.callers)
        return self.driver

    def close(self) -> None:
        self._is_closed = True
        if (driver := self.driver) is not None:
            driver.is_retired = True
            if not driver.is_in_use:
                driver.end_call()


class AgentDriver:
    """See `Driver`."""

    def __init__(self, connection: Connection, engine: WorkerEngine, callers: list[None]) -> None:
        self._connection = connection
        self._callers = callers
        self.engine = engine
        self.copies = new_copies()  # The engine's copies belong to its event loop.
        self.is_in_use = self.is_retired = False
        self.is_orderly = True
        self.limit_us = math.inf
        self._agent_socket: BlockingSocket | None = None
        if engine.statistics.process != this_process():  # A fork has copied the engine, which this driver can use.
            engine.statistics = Statistics(now_us)
            engine.statistics.calls = engine.knowledge.calls
        engine.knowledge.calls.send_by(self._send_counts, is_preferred=True)
        _DRIVERS.add(self)

    def is_ready(self) -> bool:
        return not self.is_retired

    def _send_counts(self) -> None:
        """Send the counts that are due, unless a call is running. Its end sends them."""
        try:
            self._callers.append(None)
            if len(self._callers) == 1:
                self.end_call()
        finally:
            self._callers.pop()

    def end_call(self) -> None:
        agent_socket = self._agent_socket if self.is_orderly else None
        if agent_socket is not None and (frame := self.engine.knowledge.counts_frame(is_last=self.is_retired)):
            self.is_orderly = False
            with suppress(SocketFailed):  # The agent is gone, or does not read.
                agent_socket.send(frame, now_us())
                self.is_orderly = True
        if self.is_retired or not self.is_orderly:
            self._hang_up()

    def run(
        self, requests: Sequence[Request], indexes: Sequence[int], outcomes: list[Any], in_loop: CoroutineRunner
    ) -> None:
        # No request of an earlier call is open, so the numbers can begin again.
        left = {i + 1: message_of(requests[i]) for i in indexes}
        self.is_orderly = False
        is_taken = None not in left.values() and self._ask(left, requests, outcomes)
        self.is_orderly = True
        if unsent := [i for i in indexes if not is_taken or outcomes[i] == w.STOPPING]:
            for i in unsent:
                outcomes[i] = None
            in_loop(self._run_in_loop(requests, unsent, outcomes))

    def _ask(self, left: dict[int, object], requests: Sequence[Request], outcomes: list[Any]) -> bool:
        """Get the outcomes of the messages in `left`. Return False if nothing was sent."""
        if (agent_socket := self._agent_socket or self._connect()) is None:
            return False
        view = self.engine.knowledge
        formats = view.guard.formats
        if view.guard.ended and any(view.guard.refusal(requests[number - 1]) for number in left):
            return False  # The event loop refuses them.
        try:
            agent_us = now_us() + agent_socket.clock.lead_us
            data = b"".join([w.frame_of(each, number, agent_us) for number, each in left.items()])
            if len(data) > w.FRAME_BYTES_MAX:
                return False  # The event loop refuses a request that is too large.
            if formats is not agent_socket.formats:
                agent_socket.formats = formats
                data = view.formats_frame(formats) + data
            agent_socket.send(data, self.limit_us)
            while left and agent_socket.wait(self.limit_us):
                for answer, number in agent_socket.receive():
                    del left[number]
                    outcome = outcomes[number - 1] = outcome_of(requests[number - 1], answer)
                    self.engine.statistics.ended(((None, outcome),))
            if left:
                self._withdraw(agent_socket, left, outcomes)
        except SocketFailed:
            self._hang_up()
            if now_us() >= self.limit_us:
                raise LimitReached from None
            if not agent_socket.has_sent:
                return False
            for number, message in left.items():
                outcomes[number - 1] = self.engine.knowledge.address.lost(message)
        return True

    def _withdraw(self, agent_socket: BlockingSocket, left: dict[int, object], outcomes: list[Any]) -> None:
        """Find out which writes the agent has not sent, and raise LimitReached."""
        self.limit_us = min(self.limit_us, now_us())
        if any(isinstance(message, w.WRITES) for message in left.values()):
            until_us = now_us() + SETTLE_S_MAX * 1e6
            agent_socket.send(b"".join([w.frame_of(w.Withdraw(), number) for number in left]), until_us)
            while left and agent_socket.wait(until_us):
                for answer, number in agent_socket.receive():
                    del left[number]
                    outcomes[number - 1] = NOT_BEGUN if answer == NOT_BEGUN else None
        self._hang_up()
        raise LimitReached

    def _connect(self) -> BlockingSocket | None:
        try:
            self._agent_socket = BlockingSocket(self.engine.knowledge)
            self._agent_socket.greet(min(self.limit_us, now_us() + _GREETING_US_MAX))
        except SocketFailed:
            self._hang_up()  # The event loop tries again, and reports the reason.
        return self._agent_socket

    def _hang_up(self) -> None:
        agent_socket = self._agent_socket
        self._agent_socket = None
        if agent_socket is not None:
            agent_socket.close()

    async def _run_in_loop(self, requests: Sequence[Request], indexes: Sequence[int], outcomes: list[Any]) -> None:
        engine = None
        try:
            async with asyncio.timeout(None if self.limit_us == math.inf else (self.limit_us - now_us()) / 1e6):
                await run_many(engine := await self._connection.open(), requests, indexes, outcomes, may_refuse=True)
        except Unavailable as error:
            for i in indexes:
                outcomes[i] = failure_of(error)
        except TimeoutError:
            if engine is None:
                for i in indexes:
                    outcomes[i] = NOT_BEGUN
            else:
                await engine.settle_departures()
            raise LimitReached from None
