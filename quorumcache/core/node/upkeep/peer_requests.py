"""Tracks the open requests of a recovering node, and says when to send them again."""

from collections.abc import Iterable
from typing import Final

from quorumcache.core.config import Configuration
from quorumcache.core.messages.shapes import REPORT_ENTRIES_MAX
from quorumcache.core.round_trips import RESEND_US_MIN, VALUE_COST, RoundTrips

#: A peer's work for one page, in the units of `RoundTrips`. More work means a longer wait before a request is late.
_PAGE_COST: Final = VALUE_COST * REPORT_ENTRIES_MAX


class PeerRequests:
    """Requests for pages of shards' reports, to nodes of `configuration`."""

    __slots__ = ("_next_id", "_nodes", "_open", "_trips", "resend_at_us")

    def __init__(self, first_id: int, configuration: Configuration) -> None:
        self._next_id = first_id
        self._nodes = range(len(configuration.nodes))
        self._trips = RoundTrips(len(configuration.nodes), configuration.f, configuration.op_time_us)
        self._open: dict[int, tuple[int, int, int]] = {}  # request id -> shard, peer, when it was first sent
        #: When to call `late` next.
        self.resend_at_us = 0

    def __contains__(self, request_id: int) -> bool:
        return request_id in self._open

    def begin(self, shard: int, peer: int, now_us: int) -> int:
        """Return the id of a new request to `peer` about `shard`."""
        self._next_id = (self._next_id + 1) & ((1 << 63) - 1)
        self._open[self._next_id] = (shard, peer, now_us)
        return self._next_id

    def end(self, request_id: int, peer: int, now_us: int) -> int:
        """Take an answer. Return the shard that the request was about, or -1 if `peer` has no such open request."""
        request = self._open.get(request_id)
        if request is None or request[1] != peer:
            return -1
        del self._open[request_id]
        shard, _, asked_us = request
        self._trips.heard(peer, now_us - asked_us, _PAGE_COST)
        return shard

    def drop(self, request_ids: Iterable[int]) -> None:
        """Stop waiting for answers to these requests."""
        for request_id in request_ids:
            del self._open[request_id]

    def late(self, now_us: int) -> list[tuple[int, int, int]]:
        """Return the requests to send again now: id, shard and peer."""
        if now_us < self.resend_at_us:
            return []
        wait_us = max(RESEND_US_MIN, self._trips.late_us(self._nodes, _PAGE_COST))
        self.resend_at_us = now_us + wait_us
        return [(i, shard, peer) for i, (shard, peer, asked_us) in self._open.items() if now_us - asked_us >= wait_us]
