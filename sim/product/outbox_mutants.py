"""Mutants of the rules in docs/internals/outbox.md. Each counts a change twice, or loses one."""

from __future__ import annotations

from typing import Any

from quorumcache.client.outbox import counters
from quorumcache.client.outbox.changes import Pending
from quorumcache.client.outbox.counters import CounterDelivery
from quorumcache.client.outbox.handles import OutboxSiblings
from quorumcache.client.outbox.rounds import Round
from quorumcache.client.outbox.tables import Tables
from sim.mutants.base import Catalogue, Patches

catalogue = Catalogue()
add = catalogue.add


def _forget_send(self: CounterDelivery, share: Any, *_send: object) -> None:
    self._round.steps += [lambda tables: tables.set_send(share.parcel.change, None), Tables.renew_fields]


@add("outbox, counters 5: an unconfirmed send is repeated in a fresh field", workload="outbox", stop_chance=0.8)
def _outbox_counts_twice(patches: Patches) -> None:
    patches.set(CounterDelivery, "_is_open", _forget_send)


@add("outbox, counters 5: an unconfirmed send counts as delivered", workload="outbox", stop_chance=0.8)
def _outbox_trusts_send(patches: Patches) -> None:
    patches.set(CounterDelivery, "_is_open", CounterDelivery._confirm)


@add("outbox, counters 6: a send returns after a deletion", workload="outbox", stop_chance=0.8, weak_step="Commit")
def _outbox_undoes_deletion(patches: Patches) -> None:
    patches.set(CounterDelivery, "_overtake", _forget_send)


@add("outbox, counters 1: a lease is shorter than the promised outage", workload="outbox")
def _outbox_lease_short(patches: Patches) -> None:
    patches.wrap(counters, "FIELD_PERIOD_US", lambda period_us: period_us // 5)


@add("outbox, counters 7: an undecided send is dropped silently", workload="outbox")
def _outbox_drops_undecided(patches: Patches) -> None:
    patches.set(Round, "bury", lambda self, change, cause, message: self.end(change))


@add("outbox, rounds: changes that came during a round leave with it", workload="outbox", think_s=0.4)
def _outbox_loses_later_changes(patches: Patches) -> None:
    patches.set(Pending, "without", lambda self, part, time_s: None)


@add("outbox, the file: a sibling replaces the waiting one", workload="outbox", think_s=0.4)
def _outbox_skips_merge(patches: Patches) -> None:
    patches.set(OutboxSiblings, "_combine", lambda self, earlier, later: later.data)
