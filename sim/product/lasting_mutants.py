"""Mutants of the rules for old disks (§7) and for removed namespaces (§9)."""

from __future__ import annotations

from quorumcache.core.config import amend
from quorumcache.core.node.upkeep import epoch_state
from quorumcache.core.proofs.certificate import Verifier
from quorumcache.storage.progress import Progress, why_behind
from sim.mutants.base import Catalogue, Patches
from sim.product import nodes

catalogue = Catalogue()
add = catalogue.add


@add("7, kinds of start 4: a node trusts a database that lacks its last transactions", workload="disks")
def _short_log_trusted(patches: Patches) -> None:
    patches.set(nodes, "why_behind", lambda stored, noted: why_behind(stored, Progress(noted.database_id, 0)))


@add("7, kinds of start 4: a node trusts a database that it has run without", workload="disks")
def _former_database_trusted(patches: Patches) -> None:
    def mutant(stored: Progress, noted: Progress) -> str:
        return why_behind(stored, noted) if stored.database_id == noted.database_id else ""

    patches.set(nodes, "why_behind", mutant)


@add("9: the removal of a namespace drops the entries of all namespaces", workload="removal")
def _removal_drops_all(patches: Patches) -> None:
    patches.wrap(amend, "remove_namespace", lambda remove: lambda last, name: remove(last, name, empty_the_cache=True))


@add("9: nodes keep the entries of a removed namespace", workload="removal")
def _removal_drops_nothing(patches: Patches) -> None:
    patches.set(epoch_state, "_drop_namespaces", lambda old, names: None)


@add("9: certificates of a removed namespace count for the next one of its name", workload="removal")
def _removed_entries_count(patches: Patches) -> None:
    patches.set(Verifier, "is_removed", lambda self, slot, since: False)
