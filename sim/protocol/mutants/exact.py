"""Mutants of compare-and-set (§17), at nodes."""

from functools import partial
from typing import Any, Final

import msgspec

from quorumcache.core import messages as m
from quorumcache.core.model import Header, parse_header
from quorumcache.core.node.handlers import admission, reports
from quorumcache.core.node.handlers.exact import rules as exact
from quorumcache.core.node.node import Node
from quorumcache.core.node.store.exact.instances import NONE, Instances
from quorumcache.core.node.store.records import Instance
from quorumcache.core.node.store.slots import Slots
from quorumcache.core.node.upkeep.exact import recovery as exact_recovery
from quorumcache.core.node.upkeep.recovery import Recovery
from quorumcache.core.proofs.certificate import Verifier
from sim.base.patches import Patches, patched
from sim.protocol.mutants.base import add

EXACT_FEATURES: Final = ("exact", "contention", "client_crash", "loss")
_add_to_rivals = partial(add, features_add=EXACT_FEATURES, features_drop=("revoke",))


def _looking(patches: Patches, name: str, change: Any) -> None:
    """Let `exact.take_vote` or `exact.take_lock` see `change(instance, request)` instead of the node's own instance."""

    @patches.around(exact, name)
    def mutant(take: Any, node: Node, table: Instances, request: m.Vote | m.Lock, *rest: Any, **how: Any) -> Any:
        get = Instances.get
        with patched(Instances, "get", lambda self, slot: change(get(self, slot), request)):
            return take(node, table, request, *rest, **how)


@_add_to_rivals(
    "17, vote rule 4: a node votes for one header in a ballot, and in no ballot below the promised one", fast=True
)
def _votes_twice(patches: Patches) -> None:
    _looking(patches, "take_vote", lambda instance, _: msgspec.structs.replace(instance, promised=b"", voted=b""))


@_add_to_rivals("17, vote rule 5: a node that has locked a header does not vote for another one", fast=True)
def _lock_ignored_in_votes(patches: Patches) -> None:
    @patches.around(exact, "take_vote")
    def mutant(take: Any, node: Node, table: Instances, request: m.Vote, header: Header, *rest: Any, **how: Any) -> Any:
        reply = take(node, table, request, header, *rest, **how)
        if reply is None or reply.code != m.LOCKED:
            return reply
        locked = table.get(header.slot)
        table.put(header.slot, Instance(locked.promised, locked.voted, None))
        again = take(node, table, request, header, *rest, **how)
        here = table.get(header.slot)
        table.put(header.slot, Instance(here.promised, here.voted, locked.locked))
        return again


@add(
    "17, vote rule 5: only a lock certificate of a later ballot overrides a lock",
    features_add=(*EXACT_FEATURES, "partition"),
    features_drop=("revoke",),
)
def _any_lock_unlocks(patches: Patches) -> None:
    def change(instance: Instance, request: m.Vote) -> Instance:
        if instance.locked is None or not request.lock_ballot:
            return instance
        return msgspec.structs.replace(instance, locked=None)

    _looking(patches, "take_vote", change)


@_add_to_rivals("17, vote rule 5: a lock certificate has q votes", liars=1, byzantine_writers=1)
def _no_check_of_locks(patches: Patches) -> None:
    patches.set(Verifier, "check_votes", lambda self, slot, root, ballot, votes: self._latest)


@_add_to_rivals("17, lock: a node locks nothing in a ballot below the promised one")
def _lock_below_a_promise(patches: Patches) -> None:
    _looking(patches, "take_lock", lambda instance, request: msgspec.structs.replace(instance, promised=b""))


@_add_to_rivals(
    "17: nodes refuse every prepare in an exact namespace", byzantine_writers=1, writer_attacks=("plain_in_exact",)
)
def _prepared_in_exact(patches: Patches) -> None:
    denial = admission.denial

    def mutant(node: Any, header: Any, now_us: int, mode: str = "quorum") -> str:
        return denial(node, header, now_us, "exact" if node.configuration.is_exact(header.slot) else mode)

    patches.set(admission, "denial", mutant)
    patches.set(Slots, "store_plain", Slots._store_any)  # The former cannot count the memory of exact slots.
    check = vars(Verifier)["check_header"]

    def checked(self: Verifier, raw: bytes, certificate: Any, configuration: Any, group: Any) -> Any:
        if certificate.ballot:
            return check(self, raw, certificate, configuration, group)
        return parse_header(raw)

    patches.set(Verifier, "check_header", checked)


@_add_to_rivals("17, vote rule 1: a header has to name the current entry in `after`", fast=True)
def _kept_after_current_changed(patches: Patches) -> None:
    @patches.around(exact, "_refused")
    def mutant(refused: Any, node: Node, table: Any, request: Any, header: Any, now_us: int) -> Any:
        reply = refused(node, table, request, header, now_us)
        return None if reply is not None and reply.code == m.STALE and now_us % 2 else reply


@add(
    "17, start: a node that lost its state does not vote until it has asked its group",
    features_add=(*EXACT_FEATURES, "wipe", "ambush"),
    features_drop=("revoke",),
)
def _votes_while_it_recovers(patches: Patches) -> None:
    patches.set(Instances, "is_silent", lambda self, slot: False)


@add("17, start: a node that lost its state takes over the locks in the reports", fast=True, scenario="lock_forgotten")
def _recovers_without_locks(patches: Patches) -> None:
    @patches.around(exact_recovery.ExactRecovery, "_take")
    def mutant(take: Any, self: Any, active: Any, report: Any, reply: Any) -> None:
        for item in reply.items:
            item.locked = None
        reply.items = [item for item in reply.items if item.entry is not None]
        take(self, active, report, reply)


@add(
    "17, start: a node that lost its state waits until its old votes have expired",
    features_add=(*EXACT_FEATURES, "wipe", "ambush"),
    features_drop=("revoke",),
)
def _recovers_without_waiting(patches: Patches) -> None:
    @patches.around(exact_recovery.ExactRecovery, "__init__")
    def mutant(begin: Any, self: Any, node: Node, started_us: int, **how: Any) -> None:
        begin(self, node, started_us, **how)
        self._again_us = dict.fromkeys(self._again_us, started_us)
        self.deadline_us = started_us


@add(
    "17, start: a node that lost its state takes entries and locks together, not entries first",
    features_add=(*EXACT_FEATURES, "rolling", "ambush"),
    features_drop=("revoke",),
)
def _entries_before_locks(patches: Patches) -> None:
    from quorumcache.core.config.model import Configuration

    @patches.around(reports, "page_of")
    def with_exact_keys(page_of: Any, slots: Slots, *arguments: Any) -> Any:
        with patched(slots.instances, "prefixes", ()):
            return page_of(slots, *arguments)

    @patches.around(Recovery, "_take")
    def keep_exact_keys(take: Any, self: Recovery, *arguments: Any) -> None:
        with patched(self, "_since_us", lambda shard: 1):
            take(self, *arguments)

    @patches.around(Recovery, "_conclude")
    def mutant(conclude: Any, self: Recovery, *arguments: Any) -> None:
        with patched(Configuration, "is_exact", lambda configuration, slot: False):
            conclude(self, *arguments)


@add("17: a node that forgets a slot raises the floor", scenario="lost_and_back")
def _forgets_without_a_floor(patches: Patches) -> None:
    patches.set(Instances, "forget", lambda self, slot, now_us: self.put(slot, NONE))


@add(
    "17: a node forgets a slot only when the slot's last ballot is old enough",
    features_add=(*EXACT_FEATURES, "expire", "delete"),
    features_drop=("revoke",),
)
def _forgets_what_is_young(patches: Patches) -> None:
    patches.set(Instances, "due_us", lambda self, slot: 0)


@add("17, vote rule 3: a ballot is valid for op_time", scenario="old_ballot")
def _ballots_live_for_ever(patches: Patches) -> None:
    @patches.around(exact, "_refused")
    def mutant(refused: Any, node: Node, table: Instances, request: Any, header: Any, now_us: int) -> Any:
        life_us = table.life_us
        table.life_us = 1 << 60
        try:
            return refused(node, table, request, header, now_us)
        finally:
            table.life_us = life_us
