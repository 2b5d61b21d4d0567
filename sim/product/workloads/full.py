"""Collections that need more memory than the exact namespace has, so that gateways evict keys."""

from __future__ import annotations

import asyncio
from typing import Final

from quorumcache.client import Client
from sim.product.cluster import Cluster
from sim.product.gateways import Gateways
from sim.product.pages import check_pages
from sim.product.programs import Programs
from sim.product.stage import Stage
from sim.product.workloads.collections import COLLECTION_KINDS, Group

_QUOTAS_BYTES: Final = (70_000, 120_000)
_KEPT: Final = b"kept" * 200


async def run(stage: Stage) -> None:
    """Check that a key is whole or missing, that writes find room in the end, and that Python's exact values stay."""
    draw = stage.world.random("workload")
    cluster = Cluster(stage, quota_bytes=draw.choice(_QUOTAS_BYTES))
    gateways = Gateways(cluster)
    programs: Programs[Client] = Programs(cluster, lambda client: client.namespace("exact"))
    await programs.insist(lambda client: client.set("kept", _KEPT))
    groups = [Group(stage, f"g{i}", draw.choice(COLLECTION_KINDS), 2, add=12, expire=0.5) for i in range(5)]
    stage.start_faults(0.6)
    cluster.start_faults()
    await asyncio.gather(*(group.use(gateways) for group in groups))
    await stage.healed()
    for group in groups:
        await group.finish(gateways)
        group.history.may_evict = True
        group.history.check("eviction")
    stage.report.result.counts["evictions"] += gateways.evicted_count
    is_kept = await programs.insist(lambda client: client.get("kept", strict=True)) == _KEPT
    stage.report.verdict("eviction", "" if is_kept else "an exact value of a Python program is gone")
    await check_pages(cluster)
