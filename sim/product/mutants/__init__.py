"""Lists the deliberate bugs (mutants) that prove that the simulator's checks can find real ones.

A mutant is a function that patches the product for one run. It names a test scenario (*workload*), which must then
report a broken guarantee for some random seed. Each seed chooses the settings of its run, a `Plan`. The other arguments
of `add` restrict the search to seeds with those settings.
"""

from sim.product.day import mutants as day
from sim.product.mutants import (
    agents,
    catalogue,
    checkpoints,
    conditions,
    database,
    dead_writers,
    explain,
    formats,
    lasting,
    load,
    loaders,
    node_down,
    outbox,
    repair,
    restores,
    revocation,
    rights,
    rivals,
    scopes,
    shapes,
    verify,
    watches,
)
from sim.protocol.mutants.base import mutants_in

PRODUCT_MUTANTS = mutants_in(
    checkpoints,
    conditions,
    lasting,
    agents,
    database,
    day,
    dead_writers,
    explain,
    formats,
    load,
    loaders,
    node_down,
    outbox,
    repair,
    restores,
    revocation,
    rights,
    rivals,
    scopes,
    shapes,
    verify,
    watches,
    catalogue,
)
