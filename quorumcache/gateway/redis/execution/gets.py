"""The fast path for GET in exact databases. Most reads find a string, and then need no generator and no timer."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from quorumcache.client.pipeline import ReadSlot, begin_pipeline
from quorumcache.core.client.outcome import Found, Outcome
from quorumcache.core.model import SALT_BYTES
from quorumcache.gateway.redis.execution.ordering import Numbered
from quorumcache.gateway.redis.execution.steps import RunningSteps
from quorumcache.gateway.redis.protocol.errors import Fault
from quorumcache.gateway.redis.state.session import Session

Ended = Callable[[Exception | None], None]


class RunningGets:
    """Reads the keys of `calls`. The command's generator handles every outcome except a simple string."""

    __slots__ = ("_calls", "_ended", "_reads", "_replies", "_rest", "_session")

    def __init__(self, session: Session, calls: list[Numbered], replies: list[Any], ended: Ended) -> None:
        self._session = session
        self._calls = calls
        self._replies = replies
        self._ended = ended
        self._rest: RunningSteps | None = None

    def start(self) -> bool:
        """Send the reads. Return False, and send nothing, if the commands cannot use the fast path."""
        gateway = self._session.gateway
        try:
            self._reads = [ReadSlot(call.database.exact_slot(call.arguments[1])) for _, call in self._calls]
        except Fault:
            return False
        is_careful = gateway.loop.time() < gateway.replies.careful_until_s
        return not is_careful and begin_pipeline(gateway.client, self._reads, self)

    def stop(self) -> None:
        """Abandon the commands."""
        self._calls = []
        if self._rest is not None:
            self._rest.stop()

    def done(self) -> bool:
        """Return whether the commands were abandoned."""
        return not self._calls

    def set_result(self, outcomes: list[Outcome], /) -> None:
        """Take the outcomes of the reads."""
        if not self._calls:
            return
        gateway, memory, rest = self._session.gateway, self._session.memory, []
        memory.took(outcomes)
        for (number, call), read, outcome in zip(self._calls, self._reads, outcomes, strict=True):
            # Roots and envelopes begin with this byte.
            if type(outcome) is Found and not outcome.salted.startswith(b"\xc1", SALT_BYTES):
                self._replies[number] = outcome.salted[SALT_BYTES:]
                gateway.executor.eviction.use(read.slot)
            else:
                rest.append((number, call._replace(outcome=outcome)))
        if rest:
            self._rest = RunningSteps(gateway.client, gateway.deadlines, memory, rest, self._replies, self._ended)
            self._rest.start()
        else:
            self._ended(None)
