"""Lowers limits such as the size of a page, so that a short run reaches the rare paths."""

from collections.abc import Callable
from typing import Any

from quorumcache.core.node.store.exact import instances
from quorumcache.ops import stored_keys
from quorumcache.redis_store.executor import batch, commits, eviction, sweeper
from quorumcache.redis_store.structures import tree
from sim.base.patches import Patches
from sim.product.plan import STAGING_S, Plan


def lower_limits(patches: Patches, plan: Plan) -> None:
    """Make the product's limits small, so that short runs reach the rare paths."""

    def sooner(repeat: Callable[..., Any]) -> Callable[..., Any]:
        return lambda pause_s, *rest: repeat(min(pause_s, plan.sweep_s), *rest)

    patches.set(instances, "ROOMY_PERCENT", plan.roomy_percent)
    patches.set(tree, "PAGE_BYTES", plan.page_bytes)
    patches.set(tree, "TOP_BYTES", plan.page_bytes)
    patches.set(tree, "EDITS_MAX", plan.edits_max)
    patches.set(stored_keys, "KEYS_AT_ONCE", 2)
    patches.set(commits, "STAGING_S_MAX", STAGING_S)
    # These waits for room depend on how long nodes keep tombstones, which is a tenth of the real time.
    patches.wrap(eviction, "_TOMBSTONE_S", lambda real_s: real_s / 10)
    patches.wrap(batch, "_ROOM_S_MAX", lambda real_s: real_s / 10)
    patches.set(sweeper, "KEPT_S", min(plan.sweep_s / 3, 0.5))
    patches.wrap(sweeper, "_repeat", sooner)
