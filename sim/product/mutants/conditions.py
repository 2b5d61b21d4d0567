"""Mutants of the conditional writes of plain keys (§3b)."""

from quorumcache.core.node.handlers import conditions
from quorumcache.core.node.handlers.conditions import ConditionRule
from sim.base.patches import Patches
from sim.protocol.mutants.base import add


@add("3b, rule 1: nodes grant each change of a backend", workload="whole", focus="backends")
def _changes_unchecked(patches: Patches) -> None:
    patches.set(ConditionRule, "holds", lambda self: True)


@add("3b, rule 1: a conditional write passes an open promise", workload="whole", focus="backends")
def _change_passes_promise(patches: Patches) -> None:
    patches.set(ConditionRule, "_knows_promise_between", lambda self: False)


@add("3b, rule 1: a conditional write passes a forgotten promise", workload="whole", focus="backends")
def _change_passes_forgotten_promise(patches: Patches) -> None:
    patches.set(ConditionRule, "_may_have_forgotten_promise", lambda self, stored: False)


@add("3b, rule 1: a loader passes a forgotten entry", workload="whole", focus="loaders")
def _loader_passes_forgotten_entry(patches: Patches) -> None:
    patches.set(ConditionRule, "_may_have_forgotten_entry", lambda self: False)


@add("3b, rule 2: nodes grant a stamp below a conditional promise", workload="whole", focus="backends")
def _lower_stamp_granted(patches: Patches) -> None:
    patches.set(conditions, "reserved_us", lambda slots, header: 0)


@add("3b, rule 3: nodes confirm a late entry that a conditional write undoes", workload="whole", focus="backends")
def _late_entry_confirmed(patches: Patches) -> None:
    patches.set(conditions, "is_passed_by_promise", lambda slots, header: False)
    patches.set(conditions, "is_passed_by_entry", lambda slots, header: False)
