"""Mutants of the repair of exact slots (§17, obsolete entries)."""

from typing import Any

from quorumcache.core import messages as m
from quorumcache.core.node.store.exact.comparisons import Comparisons
from quorumcache.core.node.store.exact.instances import NONE, Instances
from quorumcache.core.node.store.exact.retained_tombstones import RetainedTombstones
from quorumcache.core.node.store.floors import NodeFloors
from quorumcache.core.node.store.records import Shard
from quorumcache.core.node.upkeep.exact import disputes
from quorumcache.core.node.upkeep.exact.disputes import Disputes
from quorumcache.core.node.upkeep.exact.repair import ExactRepair
from quorumcache.core.quorum import reached_by
from sim.base.patches import Patches
from sim.protocol.mutants.base import add


@add("17, obsolete entries, rule 5: a node drops an entry whose deletion it missed", scenario="half_written")
def _obsolete_entries_stay(patches: Patches) -> None:
    patches.set(Disputes, "_drop_if_obsolete", lambda self, slot, answers, now_us: None)


@add("17, obsolete entries, rule 6: a node takes an entry that q peers hold", scenario="half_written")
def _missed_entries_stay_missing(patches: Patches) -> None:
    patches.set(disputes, "held_by_quorum", lambda answers, q: b"")


@add("17, obsolete entries, rule 4: the fences of 2f peers prove nothing", scenario="missed_for_good")
def _two_f_fences_suffice(patches: Patches) -> None:
    def mutant(answers: list[m.SlotFence], f: int) -> int:
        return reached_by(2 * f, (each.fence_us for each in answers))

    patches.set(disputes, "obsolete_until_us", mutant)


@add("17, obsolete entries, rule 4: f peers may lie about what they know", scenario="missed_for_good")
def _f_witnesses_suffice(patches: Patches) -> None:
    def mutant(answers: list[m.SlotFence], f: int) -> int:
        return reached_by(f, (each.obsolete_us for each in answers))

    patches.set(disputes, "obsolete_until_us", mutant)


@add(
    "17, obsolete entries, rule 3: a node calls only those headers obsolete that 2f peers refuse too",
    scenario="missed_for_good",
)
def _own_fence_makes_obsolete(patches: Patches) -> None:
    patches.set(Comparisons, "fences_in", lambda self, shard, slot: [1 << 62] * 100)


@add("17, obsolete entries, rule 6: f+1 holders may be a liar and nodes that are behind", scenario="deleted_for_good")
def _f_plus_one_holders_suffice(patches: Patches) -> None:
    def mutant(answers: list[m.SlotFence], q: int) -> bytes:
        digests = [each.digest for each in answers if each.digest]
        return next((each for each in digests if digests.count(each) > q // 2), b"")

    patches.set(disputes, "held_by_quorum", mutant)


@add("17, obsolete entries, rule 4: a node that lost its state counts its own fence", scenario="half_written")
def _own_fence_never_counts(patches: Patches) -> None:
    patches.set(Disputes, "_own_fence", lambda self, slot: [])


@add("17, obsolete entries, rule 6: a node takes an entry beside which peers have a lock", scenario="half_written")
def _locks_keep_entries_missing(patches: Patches) -> None:
    patches.set(disputes, "may_be_held_beside_locks", lambda answers, q: False)


@add("17, obsolete entries, rule 7: a node forgets only after it has caught up", scenario="half_written")
def _forgets_without_agreement(patches: Patches) -> None:
    patches.set(Instances, "has_caught_up", lambda self, slot, now_us: True)


@add("17, obsolete entries, rule 7: a full cache has a share for ended entries", scenario="ended_in_full_caches")
def _full_cache_keeps_no_end(patches: Patches) -> None:
    patches.set(RetainedTombstones, "admit", lambda self, slot, size, room_bytes: False)


@add("17, obsolete entries, rule 7: a node with room waits for all peers", scenario="ended_before_power_cut")
def _forgets_before_all_agree(patches: Patches) -> None:
    patches.set(Instances, "_is_kept_for_peer", lambda self, slot, now_us: False)


@add("17, obsolete entries, rule 7: a peer that has missed a deletion does not agree", scenario="half_written")
def _lagging_peers_agree(patches: Patches) -> None:
    patches.set(ExactRepair, "_compare", lambda self, shard, stored, listed_us: None)


@add("17, obsolete entries, rule 8: a lapsed lock lets its entry pass the floor", scenario="half_written")
def _old_locks_are_forgotten(patches: Patches) -> None:
    patches.set(Instances, "_lapsed_lock", lambda self, slot: NONE)


@add("17, obsolete entries, rule 8: a lapsed lock stays until all peers have answered", scenario="half_written")
def _lapsed_locks_ignore_absent_peers(patches: Patches) -> None:
    def mutant(self: Instances, slot: bytes, lapsed_us: int) -> bool:
        return self.agreed_us(self._slots.shard(slot)) >= lapsed_us

    patches.set(Instances, "_is_at_no_peer", mutant)


@add("17, a node's state: other namespaces do not raise the floor of exact entries", scenario="half_written")
def _plain_keys_raise_the_exact_floor(patches: Patches) -> None:
    @patches.around(NodeFloors, "raise_promises")
    def mutant(raise_floor: Any, self: NodeFloors, shard: Shard, *args: Any, **options: Any) -> None:
        raise_floor(self, shard, *args, **options)
        shard.exact_floor_us = shard.floor_us


@add("17, overdue entries and locks, rule 1: clients do not see an overdue entry", scenario="half_written")
def _waiting_tombstones_are_shown(patches: Patches) -> None:
    patches.set(Instances, "hidden_until_us", lambda self, slot, now_us: 0)


@add("17, overdue entries and locks, rule 2: an overdue lock stops no new first header", scenario="retried_beside_lock")
def _overdue_locks_bind(patches: Patches) -> None:
    patches.set(Instances, "_has_overdue_lock", lambda self, slot, now_us: False)


@add("17, obsolete entries, rule 3: a node remembers the deletions that a peer may lack", scenario="half_written")
def _forgotten_ends_not_noted(patches: Patches) -> None:
    patches.set(Instances, "forgotten_end_us", lambda self, slot: 0)
