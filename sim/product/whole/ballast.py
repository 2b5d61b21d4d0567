"""Keeps the nodes full of values that no checker reads, as a cache normally is.

A full node may evict any plain key. So beside other keys, the ballast fills only a quota.
"""

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from itertools import count
from typing import Final

from quorumcache.core.config import NamespaceInfo
from quorumcache.core.model import PUT
from quorumcache.core.node.state import NodeLimits
from quorumcache.driver.namespace.operations import operations_of
from quorumcache.errors import OutcomeUnknown, Unavailable
from quorumcache.redis_store.executor.store import raise_if_failed
from sim.product.world.cluster import Cluster
from sim.product.world.stage import HEALING_S_MAX, Stage

_SPACE: Final = "ballast"
#: So many values fill the room.
_VALUES: Final = 32


class Ballast:
    """Makes a `cluster` with the room that the plan gives, and fills it."""

    def __init__(self, stage: Stage, more: Sequence[NamespaceInfo], *, fills_nodes: bool) -> None:
        plan = stage.plan
        room_bytes = plan.ballast_kib << 10
        space = NamespaceInfo(_SPACE, mode=plan.mode, ack=plan.ack, quota_bytes=0 if fills_nodes else room_bytes)
        limits = NodeLimits(bytes_max=room_bytes) if fills_nodes else None
        self.cluster = Cluster(stage, more=(*more, space), limits=limits, is_shaped=True)
        self._stage = stage
        self._value = bytes(room_bytes // _VALUES)
        self._numbers = count()

    async def fill(self) -> None:
        """Write until each node has evicted. Raises TimeoutError."""
        await self._stage.run_in(self._stage.process("filler"), partial(self._write_while, self._has_room, 0.01))

    async def churn(self) -> None:
        """Write further values until the faults end."""
        work = partial(self._write_while, lambda: self._stage.is_faulty, 0.2)
        await self._stage.run_in(self._stage.process("churner"), work)

    def _has_room(self) -> bool:
        groups = self.cluster.signed.configuration.shard_groups
        nodes = [self.cluster.nodes[index] for group in groups for index in group.members]
        return not all(node.node.slots.evictor.evicted_count for node in nodes)

    async def _write_while(self, is_wanted: Callable[[], bool], pause_s: float) -> None:
        """Write below the client's paging, because the run may have lowered the size of a page."""
        space = operations_of(self.cluster.client(namespace=_SPACE))
        async with asyncio.timeout(HEALING_S_MAX):
            while is_wanted():
                try:
                    await space.open()
                    raise_if_failed(await space.write(space.slot(str(next(self._numbers))), PUT, self._value, 0))
                except (Unavailable, OutcomeUnknown) as error:
                    self._stage.report.event(f"a write of ballast fails: {error!r}")
                await asyncio.sleep(pause_s)
