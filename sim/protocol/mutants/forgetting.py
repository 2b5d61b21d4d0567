"""Mutants of the rules about when a node may forget. tests/sim/test_recovery_mutants.py catches them."""

from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from quorumcache.core import messages as m
from quorumcache.core.client.exact.write import ExactWrite
from quorumcache.core.client.fields.full_read import FullKeyRead
from quorumcache.core.client.transaction import commit
from quorumcache.core.model import TIME_US_MAX
from quorumcache.core.node.handlers.reports import time_at
from quorumcache.core.node.store.exact.instances import Instances
from quorumcache.core.node.store.exact.isolation import Isolation
from quorumcache.core.node.store.memory import Memory
from quorumcache.core.node.store.removal.reaper import Reaper
from quorumcache.core.node.store.slots import Slots
from quorumcache.core.node.upkeep import anti_entropy
from quorumcache.core.node.upkeep.anti_entropy import AntiEntropy
from quorumcache.core.node.upkeep.catch_up import CatchUp
from quorumcache.core.node.upkeep.leftovers import Leftovers
from quorumcache.core.node.upkeep.recovery import Recovery
from quorumcache.core.node.upkeep.stranded_keys import StrandedKeys
from sim.base.patches import Patches
from sim.protocol.mutants import histories
from sim.protocol.mutants.base import add
from sim.protocol.mutants.nodes import commit_rules


@add("7, floor 6: a comparison covers only writes that had ended when it began")
def _compares_without_waiting(patches: Patches) -> None:
    @patches.around(CatchUp, "compared")
    def mutant(compared: Any, self: CatchUp, number: int, peer: int, began_us: int) -> None:
        compared(self, number, peer, began_us + self._node.slots.promise_age_us)


@add("7, floor 6: a comparison with a recovering peer does not count")
def _catches_up_with_recovering_peer(patches: Patches) -> None:
    patches.set(anti_entropy, "RECOVERING_SUM", None)


@add("7, floor 6: a node that needs room reaps before it evicts a live key")
def _evicts_before_reaping(patches: Patches) -> None:
    patches.set(Reaper, "reap_early", lambda self, pool, now_us, keep: False)


@add("8, rule 5: a node leaves a young entry to its writer if it keeps an older one")
def _young_entries_fetched(patches: Patches) -> None:
    patches.wrap(AntiEntropy, "_want", lambda want: lambda self, item, now_us: want(self, item, TIME_US_MAX))


@add("8, rule 5: a node fetches a young entry that may hide a missed write")
def _young_entries_skipped(patches: Patches) -> None:
    @patches.around(AntiEntropy, "_want")
    def mutant(want: Any, self: AntiEntropy, item: m.Named, now_us: int) -> None:
        if item.time_us <= now_us - self.node.configuration.op_time_us:
            want(self, item, now_us)


@add("8, rule 11: a recovering peer gives no evidence")
def _recovering_peer_is_evidence(patches: Patches) -> None:
    @patches.around(Leftovers, "take")
    def mutant(take: Any, self: Leftovers, peer: int, reply: m.Reply, now_us: int) -> None:
        take(self, peer, replace(reply, clock_us=TIME_US_MAX), now_us)  # By this clock, no floor means "unknown".


@add("8, rule 11: a full node needs the evidence of only one peer")
def _full_node_needs_f_plus_one(patches: Patches) -> None:
    def mutant(self: Leftovers, slot: bytes, floors_us: list[int]) -> bool:
        return sum(each_us >= time_at(self.node.slots, slot) for each_us in floors_us) > self.node.configuration.f

    patches.set(Leftovers, "_is_dropped", mutant)


@add("17, obsolete entries, rule 7: an isolated node forgets nothing")
def _isolated_node_forgets(patches: Patches) -> None:
    patches.set(Isolation, "keeps_all", lambda self, now_us, pools: False)


@add("17, obsolete entries, rule 7: a node that has refused a write for lack of room ignores its isolation")
def _full_node_keeps_all(patches: Patches) -> None:
    patches.set(Isolation, "is_full", lambda self, now_us: False)


@add("17, obsolete entries, rule 7: a node needs no agreement if exact entries fill three quarters of their room")
def _nearly_full_node_waits(patches: Patches) -> None:
    patches.set(Memory, "exact_bytes_max", lambda self, pool: 1 << 60)


@add("17, obsolete entries, rule 7: a quota that is short lets only its own namespace forget early")
def _quota_hurries_all_namespaces(patches: Patches) -> None:
    patches.set(Slots, "limiting_pool", lambda self, slot: None)


@add("17, obsolete entries, rule 9: a node drops an entry whose end found no room")
def _end_without_room_ignored(patches: Patches) -> None:
    patches.set(Instances, "ended_us", lambda self, slot, now_us: 0)


@add("6, commit 6: the promise of a new base stays until fields on their way outlive it")
def _rival_promise_dropped_early(patches: Patches) -> None:
    def mutant(self: Slots, promise: Any, now_us: int) -> bool:
        self.drop_promise(promise)
        return True

    patches.set(Slots, "retire_promise", mutant)


@add("8, rule 11: a later entry keeps a key that was given up")
def _written_leftover_reaped(patches: Patches) -> None:
    patches.set(Reaper, "_lives_on", lambda self, slot, due_us: False)


@add("7, floor 6: the floor of a deleted key covers the fields that raced with the deletion")
def _racing_field_above_floor(patches: Patches) -> None:
    patches.set(Reaper, "_last_us", lambda self, slot: self.table.newest_us(slot))


@add("8, rule 12: a comparison does not count if a stranded key finds no room")
def _unnoted_key_passed(patches: Patches) -> None:
    patches.wrap(StrandedKeys, "shown", lambda shown: lambda self, header: shown(self, header) or True)


@add("8, rule 12: recovery strands a key that an orphan makes it skip")
def _skipped_key_unnoted(patches: Patches) -> None:
    patches.set(Recovery, "_skip", lambda self, slot, reports: None)


@add("17, client rule 5: a write goes on if nodes forget the tombstone that it has read")
def _write_follows_forgotten_end(patches: Patches) -> None:
    patches.set(ExactWrite, "_may_begin_anew", lambda self, now_us: False)


@add("3: a node that answers EVICTED drops its promises up to the stamp")
def _evicted_keeps_promises(patches: Patches) -> None:
    commit_rules(patches, settle_on_evict=False)


@add("18, rule 1: a deletion overwrites an expired value")
def _expired_value_not_deleted(patches: Patches) -> None:
    def without_deletions_of_missing_keys(real: Callable[..., Any]) -> Callable[..., Any]:
        def attempt(self: commit.TransactionCommit, before: dict[bytes, Any], age_us: int) -> Any:
            self._new = {slot: new for slot, new in self._new.items() if new or before[slot].content}
            return real(self, before, age_us)

        return attempt

    patches.wrap(commit.TransactionCommit, "_attempt", without_deletions_of_missing_keys)
    # Rules 1 and 2 of the expiry in §17 guard against the same revival.
    histories._vote_without_hold(patches)
    histories._late_votes_count(patches)


@add("9, former keys 6: a view without the key confirms no orphan")
def _floor_confirms_orphan(patches: Patches) -> None:
    @patches.around(FullKeyRead, "_settle_base")
    def mutant(settle: Any, self: FullKeyRead, target: Any, now_us: int) -> None:
        settle(self, target, now_us)
        if self._context.is_orphan(target):
            self._base_holders |= {node for node, view in self._tally.answers.items() if view.base is None}


@add("8, rule 12: a comparison reads all pages of a bucket")
def _bucket_ends_with_first_page(patches: Patches) -> None:
    patches.set(AntiEntropy, "_want_next_page", lambda self, request, reply: None)
