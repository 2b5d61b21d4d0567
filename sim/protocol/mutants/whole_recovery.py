"""Mutants that let a recovery end without some keys (§7). tests/sim/test_recovery_mutants.py catches them."""

from typing import Any

from quorumcache.core import messages as m
from quorumcache.core.node.handlers import reports
from quorumcache.core.node.store.floors import NodeFloors
from quorumcache.core.node.store.memory import Memory
from quorumcache.core.node.store.slots import Slots
from quorumcache.core.node.upkeep.recovery import Recovery
from quorumcache.core.node.upkeep.shard_reports import PeerReport, ReportCollector
from sim.base.patches import Patches
from sim.protocol.mutants.base import add


@add("7, recovery 4: a value that can move to the disk needs no memory")
def _recovered_values_need_memory(patches: Patches) -> None:
    patches.set(Slots, "store_reported", Slots.store)


@add("7, recovery 4: recovered entries share the hashes of their batch")
def _recovered_paths_not_shared(patches: Patches) -> None:
    patches.set(Memory, "grow_batch", lambda self, batch, size, saved: False)


@add("7, recovery 8: a node stops if it fails to write what it took")
def _failed_recovery_write_ignored(patches: Patches) -> None:
    patches.set(ReportCollector, "_rely_on_changes", lambda self: None)


@add("7, recovery 8: a quota never ends a recovery")
def _quota_ends_recovery(patches: Patches) -> None:
    patches.set(Memory, "is_bound_by_quota", lambda self, pool: False)


@add("7, recovery 8: slow reports get more time")
def _slow_reports_cut_off(patches: Patches) -> None:
    patches.set(ReportCollector, "_is_only_slow", lambda self, active: False)


@add("7, recovery 3: a node waits for reports that could end a doubt")
def _doubt_ends_recovery(patches: Patches) -> None:
    patches.set(Recovery, "_may_save_a_key", lambda self, active: False)


@add("7, recovery 7: a page amid siblings brings all that the node lacks")
def _siblings_only_in_order(patches: Patches) -> None:
    patches.wrap(reports, "_rest_of", lambda rest_of: lambda key, after, known: rest_of(key, after, b""))


@add("7, recovery 3: a report names the own floors")
def _own_floors_not_reported(patches: Patches) -> None:
    patches.set(NodeFloors, "reported", lambda self, shard, is_exact: {})


@add("7, recovery 5: an own floor casts no doubt on other namespaces and slots")
def _own_floor_doubts_whole_shard(patches: Patches) -> None:
    def make(note: Any) -> Any:
        return lambda self, named: note(self, named.highest_us if isinstance(named, m.Floors) else named)

    patches.wrap(PeerReport, "note_floors", make)
