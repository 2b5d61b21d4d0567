"""Measures how long a client's requests queue at the nodes: the only signal of the control of load (§14b).

It times requests and not operations, so a key that needs many rounds is no load. It has no clock and does no IO.
"""

from collections.abc import Iterable
from typing import Final

from quorumcache.core.messages import HELD_IDS, Request

#: A round trip of up to this many times the node's shortest one counts as distance.
JITTER: Final = 1.5
#: Jitter and drift make a distance of at most this much. Beyond it, a node is only as far as its quickest answer in the
#: session has shown, plus `FAR_JITTER`, and `FAR_S_MAX` at most.
DISTANCE_S_MAX: Final = 0.4
FAR_JITTER: Final = 1.25
FAR_S_MAX: Final = 1.25
#: The shortest round trip is assumed to grow by this much in each second, because routes change.
DRIFT_S: Final = 0.002
#: An answer that takes longer is not measured.
TIMED_S_MAX: Final = 30.0
#: Requests within this time measure the link together. Earlier ones may have passed it already, although unanswered.
BURST_S: Final = 0.25


class _Round:
    """A request that too few nodes have answered."""

    __slots__ = ("answered", "burst_age_s", "burst_bytes", "places", "sent_s", "silent")

    def __init__(self, nodes: tuple[int, ...], places: int, sent_s: float) -> None:
        self.silent = set(nodes)
        #: Node -> its round trip.
        self.answered: dict[int, float] = {}
        self.places = places
        self.sent_s = sent_s
        #: The bytes that each node got in the same burst, up to this request, and the age of that burst.
        self.burst_bytes = 0
        self.burst_age_s = 0.0


class Delay:
    """The queueing delay in the busiest group. In each group, the `f` slowest nodes do not count."""

    def __init__(self, f: int) -> None:
        #: The latest measurement: the delay, and the places in use when its request was sent.
        self.seconds = 0.0
        self.places = 0
        self.measured_s = 0.0
        #: The bytes that each node had to take before its answer, and how long they took at most.
        self.carried_bytes = 0
        self.carried_s = 0.0
        self._burst_s = 0.0
        self._burst_bytes: dict[int, int] = {}  # by node
        self._f = f
        self._rounds: dict[int, _Round] = {}
        self._shortest_s: dict[int, float] = {}
        self._quickest_s: dict[int, float] = {}  # The same without drift.
        self._connected_s: dict[int, float] = {}
        #: The nodes that the latest measurement has waited for.
        self._slow: set[int] = set()

    @property
    def is_measuring(self) -> bool:
        """Whether a timed request waits for answers."""
        return bool(self._rounds)

    def sent(
        self,
        outbox: Iterable[tuple[tuple[int, ...], Request]],
        places: int,
        now_s: float,
        sizes: dict[int, int] | None = None,
    ) -> None:
        """Start to time the requests that go to a quorum. A request that is sent again keeps its first time.

        With their `sizes`, by id, they also measure the link.
        """
        is_new_burst = not self._rounds or now_s > self._burst_s + BURST_S
        if sizes and is_new_burst:
            self._burst_s, self._burst_bytes = now_s, {}
        asked: dict[int, tuple[int, ...]] = {}
        for nodes, request in outbox:
            asked[request.id] = asked.get(request.id, ()) + nodes
        for request_id, nodes in asked.items():
            may_be_held = request_id >= HELD_IDS
            if len(set(nodes)) > 2 * self._f and not may_be_held and request_id not in self._rounds:
                timed = self._rounds[request_id] = _Round(nodes, places, now_s)
                if sizes:
                    self._add_to_burst(timed, sizes[request_id])

    def _add_to_burst(self, timed: _Round, size_bytes: int) -> None:
        for node in timed.silent:
            self._burst_bytes[node] = self._burst_bytes.get(node, 0) + size_bytes
        timed.burst_bytes = min(self._burst_bytes[node] for node in timed.silent)
        timed.burst_age_s = timed.sent_s - self._burst_s

    def heard(self, node: int, request_id: int, now_s: float) -> bool:
        """Take an answer, and return whether there is a new measurement."""
        timed = self._rounds.get(request_id)
        if timed is None or node not in timed.silent:
            return False
        took_s = now_s - timed.sent_s
        if took_s < self._shortest_s.setdefault(node, took_s):
            self._shortest_s[node] = took_s
            self._quickest_s[node] = min(took_s, self._quickest_s.get(node, took_s))
        timed.silent.remove(node)
        timed.answered[node] = took_s
        if not self._has_enough_answers(timed):
            return False
        del self._rounds[request_id]
        if timed.sent_s < self._connected_s.get(node, 0.0):
            return False
        # Each node has its own distance, or one far node would hide the delay of all others.
        trips_s = dict.fromkeys(timed.silent, took_s) | timed.answered
        delays_s = sorted([trip_s - self._distance_s(each) for each, trip_s in trips_s.items()])
        seconds = max(0.0, delays_s[-1 - self._f])
        is_of_quicker_group = seconds < self.seconds and self._slow.isdisjoint(timed.answered)
        if is_of_quicker_group and now_s < self.measured_s + 2 * self.seconds:
            return False
        self.seconds, self.places, self.measured_s, self._slow = seconds, timed.places, now_s, timed.silent | {node}
        self.carried_bytes = timed.burst_bytes
        # The allowance for jitter may hide a part of the transfer.
        self.carried_s = timed.burst_age_s + max(seconds, took_s * (1 - 1 / JITTER))
        return True

    def connected(self, node: int, round_trip_s: float, now_s: float) -> None:
        """Note a new session with `node`, and the round trip of its hello. The time without one was no load."""
        self._shortest_s[node] = self._quickest_s[node] = round_trip_s
        self._connected_s[node] = now_s

    def tick(self, now_s: float) -> None:
        """Forget old requests and old distances. Call this once a second."""
        self._rounds = {i: each for i, each in self._rounds.items() if now_s - each.sent_s < TIMED_S_MAX}
        self._shortest_s = {node: each_s + DRIFT_S for node, each_s in self._shortest_s.items()}

    def _has_enough_answers(self, timed: _Round) -> bool:
        return len(timed.silent) <= self._f or len(timed.answered) > 2 * self._f

    def _distance_s(self, node: int) -> float:
        near_s = min(JITTER * self._shortest_s.get(node, 0.0), DISTANCE_S_MAX)
        return max(near_s, min(FAR_JITTER * self._quickest_s.get(node, 0.0), FAR_S_MAX))
