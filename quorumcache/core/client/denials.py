"""Denies the operations for which a client lacks a right, unless a later epoch may have given it (§9).

The client never sends such an operation, so no node would tell it that its configuration is outdated.
"""

from collections.abc import Callable
from typing import Any, Final, NamedTuple

from quorumcache.core import messages as m
from quorumcache.core.client.context import ClientContext
from quorumcache.core.client.operation import Operation
from quorumcache.core.client.outcome import NO_PERMISSION, UNAVAILABLE, Failed, Outcome

#: If too few nodes answer within this time, the client's own configuration decides.
DENIAL_WAIT_US_MAX: Final = 1_000_000


class Denial(NamedTuple):
    """An operation without its right. `retry` takes the coordinator of a later epoch, and queues it there."""

    token: Any
    detail: str
    retry: Callable[[Any], None]
    namespace: bytes = b""
    #: The outcome, if it is not the denial. It needs a quorum, because it tells the caller about the cluster's data.
    instead: Outcome | None = None


class EpochCheck(Operation):
    """Pings one group, and gives the `denials` when a quorum has answered in the client's epoch."""

    __slots__ = ("_confirmed", "_context", "_members", "_request", "denials")

    def __init__(self, context: ClientContext, denials: list[Denial], now_us: int) -> None:
        configuration = context.configuration
        needs_quorum = any(denial.instead is not None for denial in denials)
        wait_us = configuration.op_time_us if needs_quorum else min(DENIAL_WAIT_US_MAX, configuration.op_time_us)
        super().__init__(now_us, now_us + wait_us)
        self.denials = denials
        self._context = context
        self._members = configuration.shard_groups[0].members
        self._confirmed: set[int] = set()
        self._request = m.Ping(context.new_id(self), configuration.digest)
        context.send(self._members, self._request)

    def receive(self, request_id: int, node: int, reply: m.Reply, now_us: int) -> None:
        """Take a node's answer. If its epoch has ended, the epoch watcher has seen that already."""
        if isinstance(reply, m.Pong) and node in self._members:
            self._confirmed.add(node)
        elif isinstance(reply, m.Reject) and reply.code == m.SEALED:
            self.end_us = self.began_us + self._context.configuration.op_time_us  # The next epoch is on its way.
        if len(self._confirmed) >= self._context.configuration.q:
            self._deny()

    def wake(self, now_us: int) -> None:
        """Ask the silent nodes again, or end without them."""
        if now_us >= self.end_us:
            self._deny()
            return
        if self.take_resend(now_us):
            self._context.send(tuple(node for node in self._members if node not in self._confirmed), self._request)
        self.sleep()

    def _deny(self) -> None:
        self.finished = True
        self._context.forget(self._request.id)
        is_confirmed = len(self._confirmed) >= self._context.configuration.q
        for denial in self.denials:
            if denial.instead is None:
                self._context.finish([denial.token], Failed(NO_PERMISSION, denial.detail))
            elif is_confirmed:
                self._context.finish([denial.token], denial.instead)
            else:
                detail = f"{denial.detail}, and too few nodes answered to tell whether that is still so"
                self._context.finish([denial.token], Failed(UNAVAILABLE, detail))
