"""The feature "increments": clients add to one exact number in bursts, so that changes share a header."""

from functools import partial
from typing import Final

from quorumcache.core.client.exact.combined import Addition, Joining
from quorumcache.core.client.outcome import UNKNOWN, Decided, Failed, Outcome
from quorumcache.core.model import SALT_BYTES, slot_of
from sim.protocol.engine.loads.base import Load, Program
from sim.protocol.world.exact_client import EXACT

_NUMBER_SLOT: Final = slot_of(EXACT.encode(), b"number")
_BURSTS: Final = 20


class IncrementLoad(Load):
    """Each increment returns another total, above those that were returned before it began. None counts twice."""

    def begin(self) -> None:
        """See `Load.begin`."""
        self._totals: set[int] = set()
        #: How many increments may have taken effect.
        self._possible = 0
        if self.cluster.exact_slots:
            self.repeat(_BURSTS, self._burst)

    def _burst(self) -> Program[None]:
        client = self.draw.choice(self.cluster.clients)
        for _ in range(self.draw.choice((1, 2, 5))):
            self._possible += 1
            token = client.token(partial(self._ended, max(self._totals, default=0)))
            client.core.exact(_NUMBER_SLOT, Joining(Addition(1)), token)
            if self.draw.random() < 0.3:
                yield self.sleep(self.draw.randrange(1_000))

    def _ended(self, before: int, outcome: Outcome) -> None:
        cluster = self.cluster
        if isinstance(outcome, Failed) and outcome.kind != UNKNOWN:
            self._possible -= 1
        if not isinstance(outcome, Decided) or cluster.exact_losses.affects(_NUMBER_SLOT):
            return
        if not cluster.exact_history.writers_of(_NUMBER_SLOT).isdisjoint(cluster.revoked):
            return  # The revocation may have deleted the number.
        total = int(outcome.salted[SALT_BYTES:])
        if total in self._totals or not before < total <= self._possible:
            cluster.fail("increments", f"the total is {total}, after {before}, and after {self._possible} increments")
        self._totals.add(total)
