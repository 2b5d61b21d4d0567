"""Checks that a cluster comes to rest once calls and faults have ended.

Nodes that evict and fetch the same keys for ever break no promise of safety, so no other checker would notice them.
"""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from typing import Final

from sim.product.world.cluster import Cluster

#: Within `_SETTLING_S_MAX`, this time has to pass without any work. Comparisons do not count as work.
_QUIET_S: Final = 4
_SETTLING_S_MAX: Final = 20
#: The idle traffic for each node. Simulated nodes compare ten times as often as real ones.
_IDLE_BYTES_PER_S_MAX: Final = 10_000
_BYTES: Final = "bytes sent"


async def check_rest(cluster: Cluster) -> None:
    """Give the verdict `rest`. All nodes have to run, and all clients have to be gone."""
    stage = cluster.stage
    node_count = sum(len(each.nodes) for each in stage.clusters)
    totals = deque([_work_so_far(cluster)], maxlen=_QUIET_S + 1)
    for second in range(1, _SETTLING_S_MAX + 1):
        await asyncio.sleep(1)
        totals.append(_work_so_far(cluster))
        work = totals[-1] - totals[0]
        is_idle = work.keys() <= {_BYTES} and work[_BYTES] <= _IDLE_BYTES_PER_S_MAX * _QUIET_S * node_count
        if second >= _QUIET_S and is_idle:
            stage.report.event(f"the cluster rests, at {work[_BYTES] // _QUIET_S // node_count} bytes/s for each node")
            stage.report.verdict("rest")
            return
    stage.report.verdict("rest", f"{_SETTLING_S_MAX} s after the last call, {_QUIET_S} s have seen {dict(work)}")


def _work_so_far(cluster: Cluster) -> Counter[str]:
    network = cluster.stage.network
    work = Counter({"connection attempts": network.dial_count, _BYTES: network.received_bytes.total()})
    for node in cluster.nodes:
        repair = node.lifecycle.anti_entropy
        work["evictions"] += node.node.slots.evictor.evicted_count
        work["fetched entries"] += repair.repaired_count if repair else 0
        work["fetched entries"] += sum(each.recovered_count for each in node.lifecycle.recoveries)
        work["forwarded entries"] += node.node.forwarding.forwarded_count
    return work
