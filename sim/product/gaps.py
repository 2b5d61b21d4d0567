"""Notes when a key outside the exact namespace may be lost as a whole.

If one node lacks such a key, one more slow or lying node can make it count as evicted (§6,
"What a generation does not promise"). So can a liar while another node answers late. Checkers allow that only for
these keys, and only during these times.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from typing import Any, Final

from quorumcache.core.client.fields.generations import Generations
from quorumcache.core.model import slot_of
from quorumcache.core.types.base import is_base_slot
from sim.product.cluster import Cluster
from sim.product.process import Process, current

#: The name of this exception in summaries.
LACKED_KEYS: Final = "plain keys that were missed while a node lacked them"
_GAP_STEP_US: Final = 50_000
#: The time to connect again, and the patience of a write.
_RECENT_US: Final = 2_000_000


class Gaps:
    """Looks at the nodes of a cluster until the run ends."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._times_us: dict[bytes, tuple[int, int]] = {}
        cluster.stage.spawn(self._watch())
        cluster.stage.patches.wrap(Generations, "_wipe", self._noting)

    def of(self, namespace: str, key: str) -> tuple[int, int] | None:
        """Return from when to when the key may have been lost, or None."""
        return self._times_us.get(slot_of(namespace.encode(), key.encode()))

    def _noting(self, wipe: Any) -> Any:
        """Return `wipe`, which also notes the keys that a writer ends while one node lies and another is late."""

        def noted(generations: Generations, slot: bytes, *rest: Any) -> None:
            cluster, now_us = self._cluster, self._cluster.stage.world.now_us
            op_time_us = cluster.signed.configuration.op_time_us
            honest = [node.process for node in cluster.nodes if not node.machine.behaviour]
            if len(honest) < len(cluster.nodes) and any(map(self._is_late, honest)):
                self._note(slot, now_us, now_us + op_time_us)
            wipe(generations, slot, *rest)

        return noted

    def _is_late(self, node: Process) -> bool:
        """Return whether a fault has recently kept `node` from answering the running process."""
        stage = self._cluster.stage
        late_us = stage.network.late_until_us.get(frozenset((current().name, node.name)), 0)
        return node.is_dead or max(late_us, node.paused_until_us) > stage.world.now_us - _RECENT_US

    def _note(self, slot: bytes, from_us: int, until_us: int) -> None:
        first_us, last_us = self._times_us.get(slot, (from_us, until_us))
        self._times_us[slot] = first_us, max(last_us, until_us)

    async def _watch(self) -> None:
        cluster, before = self._cluster, set[bytes]()
        while True:
            await asyncio.sleep(_GAP_STEP_US / 1e6)
            counts = Counter(slot for node in cluster.nodes for slot in node.node.slots.current)
            uneven = {slot for slot, count in counts.items() if 1 < count < len(cluster.nodes) and is_base_slot(slot)}
            now_us = cluster.stage.world.now_us
            for slot in uneven & before:  # A single look may meet a write that is on its way.
                self._note(slot, now_us - 2 * _GAP_STEP_US, now_us + _GAP_STEP_US)
            before = uneven
