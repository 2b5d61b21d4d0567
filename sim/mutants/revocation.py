"""Mutants of the rules for a revoked writer's exact entries, which count as tombstones (§17, revocation)."""

from __future__ import annotations

from typing import Any

from quorumcache.core import messages as m
from quorumcache.core.client import full_read, read
from quorumcache.core.client.exact import draft
from quorumcache.core.client.outcome import is_gone
from quorumcache.core.config import Configuration
from quorumcache.core.model import header_writer
from quorumcache.core.node import commit, exact
from quorumcache.core.node.store.held import Instance
from quorumcache.core.node.store.instances import Instances
from quorumcache.core.node.upkeep import epoch_state
from sim.mutants.base import Catalogue, Patches

catalogue = Catalogue()
add = catalogue.add


@add("17, epoch rule 14: nodes keep and take a revoked writer's exact entries", scenario="revoked_at_one_node")
def _revoked_exact_entry_dropped(patches: Patches) -> None:
    for module in (epoch_state, commit):
        patches.set(module, "is_dropped", lambda configuration, raw: configuration.is_revoked(header_writer(raw)))


@add("17, epoch rule 15: clients take a revoked exact entry for a tombstone", scenario="revoked_at_one_node")
def _revoked_exact_value_read(patches: Patches) -> None:
    for module in (read, full_read, draft):
        patches.set(module, "is_gone", lambda header, cluster_us, configuration=None: is_gone(header, cluster_us))


@add("17, epoch rule 16: nodes keep a revoked writer's locks", scenario="revoked_before_commit")
def _revoked_lock_dropped(patches: Patches) -> None:
    def mutant(instances: Instances, old: object, after: Configuration) -> None:
        for slot, instance in instances.items():
            if instance.locked is not None and after.is_revoked(header_writer(instance.locked.header)):
                instances.put(slot, Instance(instance.promised, instance.voted))

    patches.set(epoch_state, "_drop_locks", mutant)


@add("17, epoch rule 16: other writers may finish a revoked writer's lock", scenario="revoked_before_commit")
def _revoked_lock_never_finished(patches: Patches) -> None:
    def make(denied: Any) -> Any:
        def mutant(node: Any, request: m.Vote | m.Lock, header: Any, *rest: Any, is_locked: bool) -> Any:
            may_finish = is_locked and not node.configuration.is_revoked(header.writer)
            return denied(node, request, header, *rest, is_locked=may_finish)

        return mutant

    patches.wrap(exact, "_denied", make)
