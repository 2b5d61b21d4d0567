"""Runs a cross-check (core/cross_check.py) of a node that was outvoted in a fast read. No caller waits for it."""

from quorumcache.core import messages as m
from quorumcache.core.client.context import ClientContext
from quorumcache.core.client.operation import Operation
from quorumcache.core.cross_check import cross_check
from quorumcache.core.testimony import OFFENCES


class Inquiry(Operation):
    """Finds out whether `node` lies about `slot` or was only behind. A lie is noted in `context`."""

    __slots__ = ("_context", "_id", "_node", "_steps")

    def __init__(self, context: ClientContext, node: int, slot: bytes, now_us: int) -> None:
        super().__init__(now_us, now_us + context.configuration.op_time_us)
        self.deadline_us = self.end_us
        self._context = context
        self._node = node
        self._steps = cross_check(context.configuration, context.verifier, lambda: context.new_id(self), slot)
        self._send(next(self._steps))

    def _send(self, request: m.Request) -> None:
        self._id = request.id
        self._context.send((self._node,), request)

    def receive(self, request_id: int, node: int, reply: m.Reply, now_us: int) -> None:
        """Take the node's answer. Ignore other nodes, which must not answer in its name."""
        if node != self._node:
            return
        self._context.forget(request_id)
        try:
            self._send(self._steps.send(reply))
        except StopIteration as end:
            self.finished = True
            if end.value in OFFENCES:
                self._context.note_lie(node, offence=end.value)

    def wake(self, now_us: int) -> None:
        """Give up, because op_time is over."""
        self.finished = True
        self._context.forget(self._id)
