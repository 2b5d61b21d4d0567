"""Known bugs that the simulator has to catch. `with applied("no-salt"): ...` puts one into the core."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from sim.base.patches import Patches
from sim.base.self_check import SelfCheck
from sim.protocol.mutants import (
    anti_entropy,
    cancelled,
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
    further_batches,
    hints,
    histories,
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
from sim.protocol.mutants.base import Mutant, mutants_in
from sim.protocol.settings import BadSetting

_ALL: Final = mutants_in(
    *(nodes, recovery, anti_entropy, clients, copies, listings, fields, client_fields),
    *(exact, exact_batches, exact_repair, client_exact, proofs, primary, client_primary),
    *(epochs, client_epochs, revocation, joining, lasting, loads, transactions, cancelled),
)
#: Mutants that the search of transactions catches, each in the world that its aim names.
SEARCHED: Final = {name: mutant for name, mutant in _ALL.items() if "world" in mutant.aim}
MUTANTS: Final = {name: mutant for name, mutant in _ALL.items() if name not in SEARCHED}
#: Mutants that a test catches, because they need real storage or a rare state.
TESTED: Final = mutants_in(whole_recovery, forgetting, full_nodes, further_batches, hints, histories)


@contextmanager
def applied(name: str | None) -> Iterator[None]:
    """Put this bug into the core until the block ends. If `name` is None, leave the core as it is."""
    if name is None:
        yield
        return
    mutant = MUTANTS.get(name) or SEARCHED.get(name) or TESTED.get(name)
    if mutant is None:
        raise BadSetting(f"there is no mutant {name[:80]!r}; choose from {', '.join(MUTANTS | SEARCHED)}")
    with Patches() as patches:
        patches.set(SelfCheck, "is_on", False)
        mutant.patch(patches)
        yield


__all__ = ["MUTANTS", "SEARCHED", "TESTED", "Mutant", "applied"]
