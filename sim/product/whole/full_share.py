"""Ends some runs by filling small nodes with maps, while pages come and go. No confirmed CRDT may be lost.

The nodes may refuse a map only above their share. They still have to take an add, a page, a removal and a deletion.
"""

import asyncio
from itertools import count
from typing import Final

from quorumcache.client import Client
from quorumcache.core.node.state import NodeLimits
from quorumcache.errors import OutcomeUnknown, Unavailable
from sim.product.world.cluster import Cluster
from sim.product.world.stage import Stage

_NODE_BYTES: Final = 1 << 19
_SALES: Final = 1000
#: Twice the size of a node.
_MAPS_MAX: Final = 64
_VALUE: Final = bytes(2 * _NODE_BYTES // _MAPS_MAX)
#: The pages beside a map are as large as the map in all. One page of that size would outlast a run's lowered limits.
_PAGES_PER_MAP: Final = 8
_PAGE: Final = bytes(len(_VALUE) // _PAGES_PER_MAP)


async def play_full_share(stage: Stage) -> None:
    """Give the verdict `kept`."""
    cluster = Cluster(stage, "share", limits=NodeLimits(bytes_max=_NODE_BYTES))
    await cluster.recovered()
    pause_s = cluster.signed.configuration.max_skew_us / 1e6
    pages = count()

    async def fill(client: Client) -> int:
        """Return how many maps were confirmed."""
        for number in range(_MAPS_MAX):
            for _ in range(_PAGES_PER_MAP):
                await client.set(f"page {next(pages)}", _PAGE)
            await asyncio.sleep(pause_s)
            try:
                await client.map_(str(number)).set("items", _VALUE)
            except Unavailable as error:
                used = max(node.node.slots.memory.merged_bytes for node in cluster.nodes) + 2 * len(_VALUE)
                stage.report.verdict("kept", "" if 4 * used > 3 * _NODE_BYTES else f"nodes have room, but: {error}")
                return number
        return _MAPS_MAX

    async def work() -> None:
        async with cluster.client() as client:
            await client.counter("sales").add(_SALES - 1)
            confirmed = await fill(client)
            await client.counter("sales").add(1)
            lost = [number for number in range(confirmed) if await client.map_(str(number)).get("items") is None]
            sales = await client.counter("sales").value()
            stage.report.verdict("kept", f"maps {lost} are lost" if lost else "")
            stage.report.verdict("kept", "" if sales == _SALES else f"a counter of {_SALES} reads {sales}")
            await client.map_("0").remove("items")
            await client.map_("1").delete()
            await client.map_("new").set("items", _VALUE)

    try:
        await stage.run_in(stage.process("filler"), work)
    except (OutcomeUnknown, Unavailable) as error:
        stage.report.verdict("kept", f"full nodes refuse a call that needs no further share: {error!r}")
