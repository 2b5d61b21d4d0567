"""Holds the requests whose answers wait for an event: those of watches, and those of clients that wait for a turn.

The driver offers each reply of `MAY_WAIT` to `hold`. It calls `due` if `has_news`, and from time to time. It answers
the returned requests as if they had just arrived.
"""

from collections import OrderedDict
from collections.abc import Hashable
from typing import Final

import msgspec

from quorumcache.core import messages as m
from quorumcache.core.messages.turns import HELD_PART, LOOK, WAITING
from quorumcache.core.node.held_watches import HeldWatches
from quorumcache.core.node.state import NodeState
from quorumcache.core.turns import PlaceName, Turns

#: The replies that `hold` may keep back.
MAY_WAIT: Final = frozenset((m.ChangesReply, m.TurnReply))


class _HeldTurn[A: Hashable](msgspec.Struct):
    asker: A
    request: m.AskTurn
    until_us: int


class HeldRequests[A: Hashable]:
    """The requests that one node holds. An `asker` is the session that a request came in."""

    def __init__(self) -> None:
        self._watches: HeldWatches[A] = HeldWatches()
        #: At most one request for each place in `_turns`, in the order in which they end.
        self._waiters: OrderedDict[PlaceName, _HeldTurn[A]] = OrderedDict()
        self._turns: Turns | None = None

    def __len__(self) -> int:
        return len(self._watches) + len(self._waiters)

    def has_news(self, node: NodeState) -> bool:
        """Return whether something has happened that `due` has not looked at."""
        if self._waiters and self._turns is not None and self._turns.news:
            return True
        return bool(self._watches) and self._watches.has_news(node.slots.feed)

    def hold(self, asker: A, client: bytes, request: m.Request, reply: m.Reply, node: NodeState, now_us: int) -> bool:
        """Hold the request instead of sending `reply`, and return whether it is held. `client` is the asker's key."""
        if type(request) is m.Changes and type(reply) is m.ChangesReply:
            return self._watches.hold(asker, client, request, reply, node.slots.feed, now_us)
        has_to_wait = type(reply) is m.TurnReply and reply.state == WAITING
        if type(request) is m.AskTurn and has_to_wait:
            return request.id >= m.HELD_IDS and self._hold_waiter(asker, request, node, now_us)
        return False

    def forget(self, asker: A, now_us: int) -> None:
        """Drop all requests of `asker`, whose session has ended, and give up their places."""
        self._watches.forget(asker)
        for name in [name for name, held in self._waiters.items() if held.asker == asker]:
            del self._waiters[name]
            assert self._turns is not None
            self._turns.drop(name, now_us)

    def due(self, node: NodeState | None, now_us: int) -> list[tuple[A, m.Request]]:
        """Remove and return the requests to answer now, with their askers. `node` is None if no epoch is served."""
        watches = self._watches.due(None if node is None else node.slots.feed, now_us) if self._watches else []
        due: list[tuple[A, m.Request]] = [(held.asker, held.request) for held in watches]
        waiters = self._waiters
        turns = self._turns
        if turns is None:
            return due
        names = turns.news
        turns.news = []
        if turns is not _turns_of(node):
            names = list(waiters)
            self._turns = None
        ended = [waiters.pop(name) for name in names if name in waiters]
        while waiters and next(iter(waiters.values())).until_us <= now_us:
            ended.append(waiters.popitem(last=False)[1])
        # The client may have left meanwhile, so the request must not take a place again.
        return due + [(held.asker, msgspec.structs.replace(held.request, wish=LOOK)) for held in ended]

    def _hold_waiter(self, asker: A, request: m.AskTurn, node: NodeState, now_us: int) -> bool:
        name = (request.slot, request.ticket)
        turns = _turns_of(node)
        if not self._waiters:
            self._turns = turns
        earlier = self._waiters.get(name)
        if earlier is not None and earlier.request.id != request.id:
            return False  # Each request needs an answer, so the earlier one has to stay.
        if turns is None or turns is not self._turns or not turns.watch(name):
            return False
        if earlier is None:
            self._waiters[name] = _HeldTurn(asker, request, now_us + node.configuration.op_time_us // HELD_PART)
        else:
            earlier.asker = asker  # The client has sent the request again, perhaps in another session.
        return True


def _turns_of(node: NodeState | None) -> Turns | None:
    return None if node is None else node.slots.instances.turns
