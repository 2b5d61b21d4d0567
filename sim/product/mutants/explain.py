"""Deliberate bugs (mutants) in `explain`, which the workload `whole` must detect."""

from quorumcache.core.poll import Judgement, KeyState, Poll, Voter
from sim.base.patches import Patches
from sim.protocol.mutants.base import add


@add("explain calls each outvoted node a liar", workload="whole", action="explanations.explain", route="direct")
def _explain_accuses_the_outvoted(patches: Patches) -> None:
    def compared(self: Poll, voter: Voter, own: KeyState, leading: KeyState | None) -> tuple[Judgement, str]:
        return "agrees" if own == leading else "lies", ""

    patches.set(Poll, "_compared", compared)
