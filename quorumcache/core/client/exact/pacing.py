"""Decides how long a compare-and-set waits for rivals, late nodes and room. No promise rests on these waits (§17)."""

from typing import Final

from quorumcache.core import messages as m
from quorumcache.core.client.context import ClientContext
from quorumcache.core.client.exact.ballot_round import BallotRound
from quorumcache.core.client.exact.obstacles import RIVAL_CODES

#: A proposer waits for a random time before its next ballot. The upper limit of that time doubles with each
#: ballot, from `PAUSE_US` to `PAUSE_US_MAX`.
PAUSE_US: Final = 4_000
PAUSE_US_MAX: Final = 256_000
#: A proposer that meets a rival first waits this many round trips: one for the rival's locks, and one for its commit.
_ROUNDS_LEFT_ALONE: Final = 2
#: So many ballots of one proposal may end without the full wait for a late node.
_HASTY_BALLOTS_MAX: Final = 3
_DOUBLINGS_MAX: Final = 10


class BallotPacing:
    """The waits of one `ExactWrite` of `slot`."""

    __slots__ = ("_context", "_full_nodes", "_pauses", "_slot")

    def __init__(self, context: ClientContext, slot: bytes) -> None:
        self._context = context
        self._slot = slot
        self._pauses = 0  # The pauses of the present proposal.
        self._full_nodes: set[int] = set()  # The nodes that had no room for a commit.

    # --- rivals ---

    def restart(self) -> None:
        """Begin with short pauses again, because the write has a new proposal."""
        self._pauses = 0

    def next_pause_us(self, *, after_rival: bool) -> int:
        """Count a pause before the next ballot, and return its random length."""
        round_us = min(self._context.round_us, PAUSE_US_MAX)
        most_us = min((PAUSE_US + round_us) << self._pauses, PAUSE_US_MAX + round_us)
        self._pauses = min(self._pauses + 1, _DOUBLINGS_MAX)
        left_alone_us = _ROUNDS_LEFT_ALONE * round_us if after_rival else 0
        return max(1, self._context.random_u64() % most_us + left_alone_us)

    def skip_first_pause(self) -> bool:
        """Count the proposal's first pause as over, and return True. Return False if it has already paused."""
        if self._pauses:
            return False
        self._pauses = 1
        return True

    # --- late nodes ---

    def plan_wait(self, answers: BallotRound, began_us: int, end_us: int, now_us: int) -> None:
        """Set the grace time of `answers`. A late answer may still complete the signatures, or show a lock.

        A liar can claim a rival in every ballot. So after some ballots or some time, the late answer counts as needed.
        The round began at `began_us`, and the write has to end by `end_us`.
        """
        context = self._context
        grace_us = max(1, context.configuration.grace_us)
        has_time = 2 * (end_us - now_us) > context.configuration.op_time_us and not context.is_distant
        can_afford_ballot = has_time and self._pauses < _HASTY_BALLOTS_MAX
        if not answers.count_of(*RIVAL_CODES):
            context.straggler_wait.plan_after_refusal(answers.tally, end_us)
        elif can_afford_ballot:
            context.straggler_wait.plan_optional(answers.tally, m.Vote, began_us, grace_us)
        else:
            context.straggler_wait.plan_needed(answers.tally, grace_us)

    # --- full nodes ---

    def note_full(self, node: int, size_bytes: int) -> None:
        """Note that `node` had no room for a commit of `size_bytes`, and tell the driver."""
        self._full_nodes.add(node)
        self.ask_for_room(size_bytes, len(self._full_nodes))

    def ask_for_room(self, size_bytes: int, node_count: int) -> bool:
        """Tell the driver that `node_count` nodes have no room for `size_bytes`. Return whether it makes room."""
        on_full = self._context.on_full
        return on_full is not None and on_full(self._slot, size_bytes, node_count)
