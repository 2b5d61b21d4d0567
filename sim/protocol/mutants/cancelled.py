"""Mutants that show only if the caller of a write leaves (sim/protocol/engine/loads/cancelled.py)."""

from typing import Any, Final

from quorumcache.core.client.exact import draft
from quorumcache.core.client.pending_write import PendingWrite
from quorumcache.core.client.write import abandoned
from quorumcache.core.model import DELETE, is_conditional
from sim.base.patches import Patches
from sim.protocol.mutants.base import add

_QUIET: Final[dict[str, Any]] = {"liars": 0, "byzantine_writers": 0, "operations": 60}


@add("4, write 8: an abandoned deletion gives way to a later value", features=("cancelled",), **_QUIET)
def _abandoned_deletion_outbids(patches: Patches) -> None:
    @patches.around(abandoned, "gives_way")
    def mutant(gives_way: Any, context: Any, write: PendingWrite, *rest: Any) -> Any:
        return write.kind != DELETE and gives_way(context, write, *rest)


@add("4, write 8: an abandoned put gives way to a touch", features=("cancelled",), **_QUIET)
def _touch_counts_as_load(patches: Patches) -> None:
    patches.set(abandoned, "is_loaded", is_conditional)


@add("4, write 8: an abandoned put replaces a loader's result", features=("cancelled",), **_QUIET)
def _load_counts_as_touch(patches: Patches) -> None:
    patches.set(abandoned, "is_loaded", lambda stamp: False)


@add("17, client 6: an abandoned change gives way to a later entry", features=("cancelled", "exact"), **_QUIET)
def _abandoned_change_drafts_again(patches: Patches) -> None:
    patches.set(draft, "is_abandoned", lambda context, item: False)
