"""Waits for the background work of a cluster.

A recovery begins only `settling_us` after a node's start. A fixed number of polls may end earlier on a fast machine.
"""

import asyncio
import time
from typing import Any, Final

from quorumcache.core.node.upkeep.recovery import settling_us
from quorumcache.ops.divergence import diverging
from quorumcache.testing import LocalCluster

WORK_S_MAX: Final = 60


async def recovered(cluster: LocalCluster, node: int) -> dict[str, Any]:
    """Return the node's status as soon as it recovers no shard."""
    end_s = time.monotonic() + settling_us(cluster.configuration) / 1e6 + WORK_S_MAX
    while (status := await cluster.status(node))["shards_recovering"]:
        assert time.monotonic() < end_s, status
        await asyncio.sleep(0.1)
    return status


async def all_agree(cluster: LocalCluster) -> None:
    """Return as soon as all nodes have recovered, and hold the same entries."""
    for node in cluster.configuration.nodes:
        await recovered(cluster, node.index)
    end_s = time.monotonic() + WORK_S_MAX
    while not (found := await diverging(cluster.configuration, timeout_s=10, looks=1)).all_agree:
        assert time.monotonic() < end_s, found
        await asyncio.sleep(0.2)
