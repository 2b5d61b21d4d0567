"""Mutants of recovery (§7)."""

from typing import Any

from quorumcache.core.node.store.promises import Promises
from quorumcache.core.node.store.records import StoredEntry
from quorumcache.core.node.store.slots import Slots
from quorumcache.core.node.upkeep.recovery import Recovery
from sim.base.disk import Disk
from sim.base.patches import Patches
from sim.protocol.mutants.base import add
from sim.protocol.world.nodes import NodeProcess


@add("7: a node waits 2 op_time before it asks for reports", fast=True, scenario="answered_then_forgot")
def _recovery_does_not_wait(patches: Patches) -> None:
    @patches.around(Recovery, "__init__")
    def mutant(init: Any, self: Recovery, node: Any, started_us: int, **more: Any) -> None:
        init(self, node, started_us, **more)
        self._begin_us = started_us
        self.deadline_us = started_us


@add(
    "7: a report casts doubt on an entry if it lacks the entry and has a floor at or above it",
    fast=True,
    scenario="only_floors_remain",
)
def _recovery_ignores_floors(patches: Patches) -> None:
    @patches.around(Recovery, "_take")
    def mutant(take: Any, self: Recovery, active: Any, report: Any, reply: Any) -> None:
        take(self, active, report, reply)
        report.floor_us = 0


@add("7: recovery needs 2f+1 reports", fast=True, scenario="two_reports")
def _recovery_from_f_plus_1(patches: Patches) -> None:
    @patches.around(Recovery, "__init__")
    def mutant(init: Any, self: Recovery, node: Any, started_us: int, **more: Any) -> None:
        init(self, node, started_us, **more)
        self._q = node.configuration.f + 1


def store_unchecked(node: Any, header: Any, entry: Any, now_us: int) -> None:
    """Store an entry without the rules of a commit."""
    batch = node.verifier.batch_of(entry)
    stored = StoredEntry(header.digest, header.raw, entry.salted, batch, entry.position, entry.path)
    if node.slots.store(header.slot, stored, now_us):
        node.slots.settle_promises(header.slot, header.stamp)


def _recovering(patches: Patches, rights: str) -> None:
    def mutant(self: Recovery, slot: bytes, reports: list[Any], now_us: int) -> None:
        if slot in self.node.slots.current:
            return
        found = [report.entries[slot] for report in reports if slot in report.entries]
        if rights == "next":
            found = [pair for pair in found if not self.node.configuration.is_revoked(pair[0].writer)]
        if not found:
            return
        header, entry = max(found, key=lambda pair: pair[0].stamp)
        if not any(slot not in r.entries and r.floor_us >= header.time_us for r in reports):
            store_unchecked(self.node, header, entry, now_us)

    patches.set(Recovery, "_recover", mutant)


@add("7: recovery takes no entries of revoked writers", fast=True, scenario="revoked_meanwhile")
def _recovery_ignores_rights(patches: Patches) -> None:
    _recovering(patches, "ignored")


@add(
    "7: if the highest entry is of a revoked writer, recovery does not take the next-highest",
    fast=True,
    scenario="revoked_meanwhile",
)
def _recovery_takes_next_highest(patches: Patches) -> None:
    _recovering(patches, "next")


@add(
    "7: recovery takes the highest entry of the reports",
    fast=True,
    scenario="stale_first_report",
)
def _recovery_takes_any(patches: Patches) -> None:
    def mutant(self: Recovery, slot: bytes, reports: list[Any], now_us: int) -> None:
        if slot not in self.node.slots.current:
            header, entry = next(report.entries[slot] for report in reports if slot in report.entries)
            if not any(slot not in r.entries and r.floor_us >= header.time_us for r in reports):
                store_unchecked(self.node, header, entry, now_us)

    patches.set(Recovery, "_recover", mutant)


# --- what is stored ---


@add(
    "7, kinds of start: a store that may lack its last writes does not count as stored state",
    features=("wipe", "ambush", "loss"),
    faults=12,
)
def _torn_log_trusted(patches: Patches) -> None:
    patches.set(NodeProcess, "trusts_what_is_left", lambda self: True)


@add("3: a node stores its promises for keys with fields before it sends the grant", scenario="created_twice")
def _restart_forgets_promises(patches: Patches) -> None:
    @patches.around(Disk, "load")
    def mutant(load: Any, self: Disk, slots: Slots) -> None:
        self.promises.clear()
        load(self, slots)


@add("7: a restart does not lower floors", features=("crash", "evict"), keys=12, faults=30)
def _restart_forgets_floors(patches: Patches) -> None:
    @patches.around(Disk, "load")
    def mutant(load: Any, self: Disk, slots: Slots) -> None:
        load(self, slots)
        for shard in slots.shards:
            shard.floor_us = shard.plain_floor_us = 0
            shard.namespace_floors, shard.slot_floors = {}, {}
        slots.floors.max_us = 0


@add("3: the horizon covers the promises that are not stored", fast=True, scenario="promise_lost")
def _no_horizon(patches: Patches) -> None:
    patches.set(Promises, "horizon_for", lambda self, journal: 0)
