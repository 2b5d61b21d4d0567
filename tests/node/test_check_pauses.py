"""The pause between two checks of a peer follows the link's usual speed (§16). All times are virtual."""

import asyncio

from quorumcache.testing import LocalCluster
from tests.support.slow_links import Wire, behind, load, values_of


async def test_a_short_congestion_does_not_put_off_an_accusation() -> None:
    cluster = LocalCluster(byzantine={1: "honest"}, tls=False)
    async with behind(cluster, wires := [Wire(1000) for _ in range(4)]), cluster:
        await load(cluster, values_of(1, 100_000))
        await asyncio.sleep(5)
        wires[1].down.mbit = 2
        await asyncio.sleep(5)
        wires[1].down.mbit = 1000
        await asyncio.sleep(2)
        await cluster.make_byzantine(1, "forged-value")
        async with asyncio.timeout(30):
            while not (accused := (await cluster.status(0))["accused"]):  # noqa: ASYNC110 - only the status tells
                await asyncio.sleep(1)
        assert accused == ["n1"]
