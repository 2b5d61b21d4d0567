"""A mutant of votes beside the read (§17, "Hints").

A test catches it: in the protocol's seeds, a client seldom keeps a hint until nodes have forgotten its successor.
"""

from quorumcache.core.client.exact.batch import ExactBatch
from quorumcache.core.client.exact.draft import ExactItem
from sim.base.patches import Patches
from sim.protocol.mutants.base import add


@add('17, "Hints", rule 1: a change sends its value only if its read finds the hint')
def _hint_replaces_the_read(patches: Patches) -> None:
    def mutant(self: ExactBatch, settled: list[ExactItem], now_us: int) -> bool:
        assert self._hint is not None
        self._items[0].replaced = self._hint[0]
        return True

    patches.set(ExactBatch, "_confirms_hint", mutant)
