"""Deliberate bugs (mutants) that show only among many writers of one key."""

from collections.abc import Callable
from typing import Any

from quorumcache.core.client.exact.draft import ExactItem
from quorumcache.core.client.exact.queue import ExactQueue
from quorumcache.core.client.outcome import Outcome
from quorumcache.core.client.pending_write import PendingWrite
from quorumcache.core.client.write import abandoned
from quorumcache.core.turns import Turns
from quorumcache.driver.exact import locks
from quorumcache.driver.runtime import handlers
from quorumcache.gateway.conditions import Condition
from sim.base.patches import Patches
from sim.protocol.mutants.base import add


@add("17, turns, node 4: quick transactions pass the queue", workload="whole", rivals="transact")
def _marks_pass_the_queue(patches: Patches) -> None:
    patches.set(Turns, "note_mark", lambda self, slot: None)


@add("17, turns, client 8: a renewal waits behind those who want the lock", workload="whole", rivals="lock")
def _renewal_waits(patches: Patches) -> None:
    patches.set(locks, "Urgent", lambda change: change)


@add("17, turns, client 10: a change loses its turn to a mark", workload="whole", rivals="mixed")
def _mark_takes_the_turn(patches: Patches) -> None:
    def leave_first(ended: Callable[..., None]) -> Callable[..., None]:
        def mutant(self: ExactQueue, item: ExactItem, outcome: Outcome, *rest: Any) -> None:
            self._end_turn(item.slot, outcome)
            ended(self, item, outcome, *rest)

        return mutant

    patches.set(handlers, "_has_own_mark", lambda engine, slot: False)
    patches.wrap(ExactQueue, "_ended", leave_first)


@add("HTTP conditions: any tag matches", workload="whole", action="http.if_unchanged")
def _any_tag_matches(patches: Patches) -> None:
    patches.set(Condition, "passes_match", lambda self, tag: self.match is None or tag is not None)


@add("4, write 6: each attempt gives a write more time", workload="whole", has_late_writes=True)
def _write_never_ends(patches: Patches) -> None:
    def begin_attempt(self: PendingWrite, deadline_us: int) -> None:
        self.attempt += 1
        self.deadline_us = deadline_us

    patches.set(PendingWrite, "begin_attempt", begin_attempt)


@add("4, write 8: an abandoned put outbids later writes", workload="whole", has_late_writes=True)
def _abandoned_put_outbids(patches: Patches) -> None:
    patches.set(abandoned, "is_abandoned", lambda context, write: False)


@add("4, write 8: an abandoned deletion of a counter is committed late", workload="whole", has_late_writes=True)
def _late_end_is_committed(patches: Patches) -> None:
    patches.set(abandoned, "is_late_end", lambda context, write, now_us: False)
