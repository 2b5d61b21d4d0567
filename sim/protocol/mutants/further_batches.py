"""Mutants of exact changes whose values do not fit into one batch (§17, "Together").

A test catches them: the protocol's seeds seldom change several slots at once, and compute only tiny values.
"""

from typing import Any

from quorumcache.core.client.exact.batch import ExactBatch
from quorumcache.core.client.exact.draft import ExactItem
from quorumcache.core.model import SALT_BYTES
from sim.base.patches import Patches
from sim.protocol.mutants.base import add


@add('17, "Together", rule 1: a further batch changes the entries that were read')
def _further_batch_forgets_the_value(patches: Patches) -> None:
    @patches.around(ExactBatch, "_start_further")
    def mutant(start_further: Any, self: ExactBatch, read: list[tuple[ExactItem, bytes]], now_us: int) -> None:
        start_further(self, [(item, salted[:SALT_BYTES]) for item, salted in read], now_us)
