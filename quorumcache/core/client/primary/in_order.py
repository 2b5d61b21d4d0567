"""Failover for reads and writes in mode primary (§10)."""

from quorumcache.core import messages as m
from quorumcache.core.client.context import ClientContext
from quorumcache.core.client.operation import Operation
from quorumcache.core.client.tally import Tally


class InOrder(Operation):
    """Asks the first `needed` nodes of `order`, and one more for each that is silent or gives no useful answer."""

    __slots__ = ("_asked", "_context", "_order", "_silence_us", "_silent", "_tally", "_useless")

    def __init__(self, context: ClientContext, order: tuple[int, ...], needed: int, end_us: int, now_us: int) -> None:
        super().__init__(now_us, end_us)
        self._context = context
        # The next node takes over after this much silence. Nodes without a session go to the end of the order.
        self._silence_us = max(context.configuration.grace_us, 1)
        self.deadline_us = min(now_us + self._silence_us, end_us)
        self._order = tuple(sorted(order, key=lambda node: not context.is_reachable(node)))
        #: A node counts as answered once asking it again is of no use.
        self._tally: Tally[None] = Tally(self._order, needed)
        self._asked: list[int] = []
        self._useless: set[int] = set()
        #: Nodes that were silent for too long. The client no longer waits for them, but still takes their answers.
        self._silent: set[int] = set()

    def _ask_more(self) -> None:
        """Ask further nodes, until enough of the asked ones may still give a useful answer."""
        lost = len(self._useless | self._silent)
        while len(self._asked) - lost < self._tally.needed and len(self._asked) < len(self._order):
            node = self._order[len(self._asked)]
            self._asked.append(node)
            self._ask(node)

    def _ask(self, node: int) -> None:
        raise NotImplementedError

    def _wait(self, now_us: int) -> None:
        """Sleep until the next node takes over. If all nodes were asked, sleep until the next resend."""
        at_us = now_us + self._silence_us
        if len(self._asked) == len(self._order):
            self.note_resent(now_us)
            at_us = self.resend_at_us
        self.deadline_us = min(at_us, self.end_us)

    def _take_rejection(self, node: int, reject: m.Reject) -> bool:
        """Stop counting on `node`. Return whether all nodes have rejected the request."""
        self._tally.reject(node, reject)
        self._useless.add(node)
        return len(self._tally.rejects) == len(self._order)
