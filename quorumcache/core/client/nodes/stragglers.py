"""Decides how long a client waits for the slowest nodes, once a quorum has answered.

Their answers can help, but a slow or lying node must not delay every operation. A *needed* wait may prevent a miss, an
error or a gap in a watch. It lasts its full time, unless the nodes are disconnected. An *optional* wait only saves the
work of another round trip. Its length depends on the slow node's *credit*: the time that earlier waits for that node
have saved. A node loses its credit if a wait for it runs out. So a node cannot waste much more time than it has saved
(§14, waits after a quorum).
"""

from collections.abc import Collection, Iterable
from functools import partial
from typing import Any, Final

from quorumcache.core.client.operation import NEVER_US
from quorumcache.core.client.tally import Tally
from quorumcache.core.round_trips import LATE_US_MIN, RoundTrips

#: A node without credit still gets this part of a round trip, so that it can earn some.
FREE_PART: Final = 4
#: A credit holds at most so many round trips, or `LATE_US_MIN` if that is more.
CREDIT_TRIPS_MAX: Final = 8
#: Shorter round trips count as this long, because a client's timers are no finer.
TRIP_US_MIN: Final = 1_000
#: Before an uncertain miss, a read waits for late nodes this many times as long as the grace time.
UNCERTAIN_WAIT_FACTOR: Final = 10


class StragglerWait:
    """The waits of one client.

    `step` is the type of the awaited request. `trip_us` is the time that the first q answers to it took.
    """

    def __init__(self, trips: RoundTrips, grace_us: int, op_time_us: int) -> None:
        self._trips = trips
        self._grace_us = grace_us
        self._op_time_us = op_time_us
        self._uncertain_us = min(UNCERTAIN_WAIT_FACTOR * grace_us, op_time_us // 2)
        self._credits_us: dict[tuple[int, type], int] = {}
        #: The nodes that have ever let a wait run out. They get no advance for a further kind of step.
        self._failed: set[int] = set()
        #: Node without a session -> when the client lost it. `NEVER_US` during the first attempt to connect.
        self._lost_us: dict[int, int] = {}
        #: The nodes that had a session, and still missed the start of the last watch by the whole grace time.
        self._late_for_watches: set[int] = set()

    # --- how long to wait ---

    def plan_needed(self, tally: Tally[Any], most_us: int) -> None:
        """Give `tally`, which has its quorum, a grace time of `most_us`, or none if the other nodes are away."""
        others = [node for node in tally.members if tally.awaits(node)]
        tally.grace_us = 0 if others and self.are_away(others, tally.quorum_us) else most_us
        tally.on_awaited = None

    def plan_after_refusal(self, tally: Tally[Any], end_us: int) -> None:
        """Do `plan_needed` for a write that fails at `end_us`. The wait grows with the time that the write has taken.

        A liar can refuse each attempt. A correct node that is always a little late must then get its chance.
        """
        self.plan_needed(tally, self.by_age_us(end_us, tally.quorum_us))

    def by_age_us(self, end_us: int, now_us: int) -> int:
        """Return the wait of a write that fails at `end_us`: its age, but at most half of the time that is left.

        The wait is at least the grace time.
        """
        left_us = end_us - now_us
        return max(1, self._grace_us, min(self._op_time_us - left_us, left_us // 2))

    def plan_optional(self, tally: Tally[Any], step: type, asked_us: int, most_us: int) -> None:
        """Give `tally`, which has its quorum, the grace time that its silent nodes are worth, up to `most_us`."""
        trip_us = tally.quorum_us - asked_us
        tally.grace_us = min(most_us, self.worth_us(tally.silent(), step, trip_us, tally.quorum_us))
        tally.on_awaited = partial(self.note_answer, step, trip_us)

    def worth_us(self, nodes: Iterable[int], step: type, trip_us: int, now_us: int) -> int:
        """Return the longest optional wait for `nodes`."""
        free_us = max(trip_us, TRIP_US_MIN) // FREE_PART
        present = [node for node in nodes if self._lost_us.get(node, NEVER_US) > now_us]
        return max((free_us + self._credit_us(node, step) for node in present), default=0)

    def before_uncertain_miss_us(self, nodes: Iterable[int]) -> int:
        """Return how long a read waits for `nodes`, before it reports a miss of a key that probably exists."""
        return self._grace_us if all(node in self._lost_us for node in nodes) else self._uncertain_us

    def are_away(self, nodes: Iterable[int], now_us: int) -> bool:
        """Return whether all `nodes` have had no session for the grace time. A broken session is replaced sooner."""
        return all(self._lost_us.get(node, NEVER_US) + self._grace_us <= now_us for node in nodes)

    def may_join_watch(self, nodes: Iterable[int]) -> bool:
        """Return whether one of `nodes` is likely to answer the start of a watch within the grace time."""
        return not self._late_for_watches.issuperset(nodes)

    # --- how waits ended ---

    def note_watch_start(self, node: int, waited_us: int) -> None:
        """Note how long the first answer of `node` to a watch took. `NEVER_US` means that none came."""
        if waited_us < self._grace_us:
            self._late_for_watches.discard(node)
        elif node not in self._lost_us:
            self._late_for_watches.add(node)

    def runs_out(self, tally: Tally[Any], now_us: int) -> bool:
        """Return whether the grace time of `tally` is over. If so, its silent nodes lose their credit."""
        if now_us < tally.grace_end_us:
            return False
        tally.on_awaited = None
        self.note_silence(tally.silent())
        return True

    def note_answer(self, step: type, trip_us: int, node: int, waited_us: int) -> bool:
        """Credit `node` with the round trip that it saved, less the wait. Return whether its credit covered that."""
        trip_us = max(trip_us, TRIP_US_MIN)
        most_us = max(CREDIT_TRIPS_MAX * trip_us, LATE_US_MIN)
        if 2 * waited_us > most_us:  # An answer just in time is hardly better than none.
            self.note_silence((node,))
            return False
        left_us = min(self._credit_us(node, step), most_us) + trip_us - waited_us
        self._credits_us[node, step] = min(max(left_us, 0), most_us)
        return left_us >= 0

    def note_silence(self, nodes: Collection[int]) -> None:
        """Take all credit from `nodes`, because a wait for them ran out."""
        self._failed.update(nodes)
        self._credits_us = {key: left_us for key, left_us in self._credits_us.items() if key[0] not in nodes}

    def note_session(self, node: int, is_open: bool, since_us: int) -> None:
        """Note whether the client has a session with `node`. A new session earns no credit."""
        if is_open:
            self._lost_us.pop(node, None)
        else:
            self._lost_us[node] = min(since_us, self._lost_us.get(node, NEVER_US))

    def _credit_us(self, node: int, step: type) -> int:
        if (credit_us := self._credits_us.get((node, step))) is not None:
            return credit_us
        if node in self._failed:
            return 0
        return max(self._trips.usual_us(node), LATE_US_MIN)
