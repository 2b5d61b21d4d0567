"""Deliberate bugs (mutants) that test the simulator's checks of writers that lose their access.

An administrator may revoke or replace a writer's signing key while that writer is in the middle of a call. The writer's
unfinished writes and deletions must not block any cache key. Readers must not show values that were signed with a
revoked key. Each mutant breaks one rule for this, and names the test scenario (*workload*) that must detect it.
"""

from typing import Any

from quorumcache.core.client.coordinator import Coordinator
from quorumcache.core.client.fields import base_choice
from quorumcache.core.node.handlers import commit, listing
from quorumcache.core.node.store.promises import Promises
from quorumcache.core.node.upkeep import epoch_state
from sim.base.patches import Patches
from sim.protocol.mutants.base import add


@add("6, read 2: a node that has reaped an ended key counts for no good set", workload="interrupted")
def _reaped_key_blocks_read(patches: Patches) -> None:
    patches.set(base_choice, "is_gone", lambda *_: False)


@add("9, former keys 9: a former writer's young end needs holders", workload="interrupted")
def _young_end_refused(patches: Patches) -> None:
    patches.wrap(
        commit, "_needs_holders", lambda needs: lambda node, header, stored, _: needs(node, header, stored, 1 << 62)
    )


@add("9, former keys 9: a former writer's end stays young for ever", workload="leaver")
def _old_end_taken(patches: Patches) -> None:
    patches.wrap(commit, "_needs_holders", lambda needs: lambda node, header, stored, _: needs(node, header, stored, 0))


@add("8, rule 15: no node asks for the end of a key that it has granted", workload="interrupted")
def _promised_end_not_fetched(patches: Patches) -> None:
    patches.set(Promises, "overdue_ends", lambda self, now_us, count_max: [])


@add("17, epoch rule 14: nodes never reap a revoked exact entry", workload="interrupted")
def _revoked_exact_entry_stays(patches: Patches) -> None:
    patches.set(epoch_state, "_revoke_exact_entries", lambda slots, before: None)


@add("17, epoch rule 15: nodes list a revoked exact entry", workload="interrupted")
def _revoked_exact_key_listed(patches: Patches) -> None:
    @patches.around(listing, "_matching")
    def mutant(matching: Any, slots: Any, here: Any, *rest: Any) -> list[bytes]:
        revoked = [slot for slot in here if slots.configuration.counts_as_tombstone(slots.current[slot].header)]
        return [*matching(slots, here, *rest), *revoked]


@add("17, epoch rule 15: nodes confirm a client's copy of a revoked exact value", workload="interrupted")
def _revoked_exact_copy_confirmed(patches: Patches) -> None:
    patches.set(Coordinator, "_drop_revoked", lambda self, copies, wanted: False)
