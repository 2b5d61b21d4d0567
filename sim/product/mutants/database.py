"""Deliberate bugs (mutants) of write-behind with several workers on the same keys."""

import asyncio

from quorumcache.client.backing.behind import WriteBehind
from quorumcache.client.backing.order import Rank
from quorumcache.client.backing.rivals import Rivals
from sim.base.patches import Patches
from sim.protocol.mutants.base import add


@add("database: no write in the cache counts as later than a worker's own", workload="behind")
def _own_write_always_last(patches: Patches) -> None:
    patches.set(Rank, "precedes", lambda self, copy: False)


@add("database: a repair removes the waiting write of another worker", workload="behind")
def _repair_removes_later_write(patches: Patches) -> None:
    patches.set(Rivals, "_written_later", lambda self, copies, ranks: asyncio.sleep(0, []))


@add("database: a waiting write hides the saved delete of another worker", workload="behind")
def _saved_delete_hidden(patches: Patches) -> None:
    patches.set(WriteBehind, "_replaced_in_database", lambda self, waiting, copies: asyncio.sleep(0, frozenset()))
