"""Known bugs that the simulator has to catch. `with applied("no-salt"): ...` puts one into the core."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from sim.mutants import (
    anti_entropy,
    client_epochs,
    client_exact,
    client_fields,
    client_primary,
    clients,
    copies,
    epochs,
    exact,
    exact_batches,
    exact_repair,
    fields,
    forgetting,
    full_nodes,
    joining,
    lasting,
    listings,
    loads,
    nodes,
    primary,
    proofs,
    recovery,
    revocation,
    transactions,
    whole_recovery,
)
from sim.mutants.base import Mutant, Patches
from sim.settings import BadSetting
from sim.world.self_check import SelfCheck

MUTANTS: Final[dict[str, Mutant]] = {
    **nodes.catalogue.mutants,
    **recovery.catalogue.mutants,
    **anti_entropy.catalogue.mutants,
    **clients.catalogue.mutants,
    **copies.catalogue.mutants,
    **listings.catalogue.mutants,
    **fields.catalogue.mutants,
    **client_fields.catalogue.mutants,
    **exact.catalogue.mutants,
    **exact_batches.catalogue.mutants,
    **exact_repair.catalogue.mutants,
    **client_exact.catalogue.mutants,
    **proofs.catalogue.mutants,
    **primary.catalogue.mutants,
    **client_primary.catalogue.mutants,
    **epochs.catalogue.mutants,
    **client_epochs.catalogue.mutants,
    **revocation.catalogue.mutants,
    **joining.catalogue.mutants,
    **lasting.catalogue.mutants,
    **loads.catalogue.mutants,
    **transactions.catalogue.mutants,
}
#: Mutants that the search of transactions catches, each in the world that its aim names.
SEARCHED: Final = transactions.searched.mutants
#: Mutants that a test catches, because they need real storage or a rare state.
TESTED: Final = whole_recovery.catalogue.mutants | forgetting.catalogue.mutants | full_nodes.catalogue.mutants


@contextmanager
def applied(name: str | None) -> Iterator[None]:
    """Put this bug into the core until the block ends. If `name` is None, leave the core as it is."""
    if name is None:
        yield
        return
    mutant = MUTANTS.get(name) or SEARCHED.get(name) or TESTED.get(name)
    if mutant is None:
        raise BadSetting(f"there is no mutant {name[:80]!r}; choose from {', '.join(MUTANTS | SEARCHED)}")
    patches = Patches()
    try:
        patches.set(SelfCheck, "is_on", False)
        mutant.patch(patches)
        yield
    finally:
        patches.undo()


__all__ = ["MUTANTS", "SEARCHED", "TESTED", "Mutant", "applied"]
