"""Checks that a cluster comes to rest once calls and faults have ended.

Nodes that evict and fetch the same keys for ever break no promise of safety, so no other checker would notice them.
"""

import asyncio
from collections import Counter, deque
from typing import Final

from sim.product.world.cluster import Cluster

#: Within `_SETTLING_S_MAX`, this time has to pass without any work. Comparisons do not count as work.
_QUIET_S: Final = 4
_SETTLING_S_MAX: Final = 20
#: The idle traffic of a node for each node that it asks. Simulated nodes compare ten times as often as real ones.
_PEER_BYTES_PER_S_MAX: Final = 3000
#: Full nodes hold different keys, so each comparison lists them. They get this much more for each key.
_KEY_BYTES_PER_S_MAX: Final = 400
#: A killed gateway starts again, and goes on sweeping.
_SWEEP_BYTES_PER_S_MAX: Final = 10_000
_BYTES: Final = "bytes sent"
_DIALS: Final = "connection attempts"


async def check_rest(
    cluster: Cluster, *, has_dead_node: bool = False, report_bytes: int = 0, disputed_count: int = 0
) -> None:
    """Give the verdict `rest`. All programs have to be gone.

    Nodes may go on dialling only if one of them is dead. A node that cannot recover may fetch `report_bytes` once.
    Each comparison with a liar may list the `disputed_count` keys of the shard whose checksum it forges.
    """
    stage = cluster.stage
    allowed = {_BYTES, _DIALS} if has_dead_node else {_BYTES}
    bytes_per_s_max = sum(map(_idle_bytes_per_s_max, stage.clusters)) + disputed_count * _KEY_BYTES_PER_S_MAX
    bytes_max = report_bytes + _QUIET_S * bytes_per_s_max
    totals = deque([_work_so_far(cluster)], maxlen=_QUIET_S + 1)
    for second in range(1, _SETTLING_S_MAX + 1):
        await asyncio.sleep(1)
        totals.append(_work_so_far(cluster))
        work = totals[-1] - totals[0]
        is_idle = work.keys() <= allowed and work[_BYTES] <= bytes_max
        if second >= _QUIET_S and is_idle:
            stage.report.event(f"the cluster rests, at {work[_BYTES] / bytes_max:.0%} of the allowed traffic")
            stage.report.verdict("rest")
            return
    stage.report.verdict("rest", f"{_SETTLING_S_MAX} s after the last call, {_QUIET_S} s have seen {dict(work)}")


def _idle_bytes_per_s_max(cluster: Cluster) -> int:
    listed_count = sum(len(node.node.slots.current) for node in cluster.nodes) if cluster.stage.plan.ballast_kib else 0
    pair_count = len(cluster.nodes) * (cluster.signed.configuration.n if cluster.shape.f else len(cluster.nodes))
    return _SWEEP_BYTES_PER_S_MAX + pair_count * _PEER_BYTES_PER_S_MAX + listed_count * _KEY_BYTES_PER_S_MAX


def _work_so_far(cluster: Cluster) -> Counter[str]:
    network = cluster.stage.network
    configuration = cluster.signed.configuration
    # A node that shares no shard has no sessions. So it has to connect whenever it asks for the next epoch.
    sharing = {x for group in configuration.shard_groups if configuration.f for x in group.members}
    polling = {node.process.name for number, node in enumerate(cluster.nodes) if number not in sharing}
    dial_count = sum(count for name, count in network.dial_counts.items() if name not in polling)
    work = Counter({_DIALS: dial_count, _BYTES: network.received_bytes.total()})
    for node in cluster.nodes:
        repair = node.lifecycle.anti_entropy
        work["evictions"] += node.node.slots.evictor.evicted_count
        work["fetched entries"] += repair.repaired_count if repair else 0
        work["fetched entries"] += sum(each.recovered_count for each in node.lifecycle.recoveries)
        work["forwarded entries"] += node.node.forwarding.forwarded_count
    return work
