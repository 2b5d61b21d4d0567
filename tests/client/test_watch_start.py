"""The start of a watch waits for a correct far node, so that one liar cannot cause a gap."""

import asyncio
from typing import Any

import networkx as nx
import pytest
from msgspec.structs import replace

import sim
from quorumcache import Gap
from quorumcache.core import messages as m


def loses_changes(node: Any, source: Any, request: Any, honest: m.Reply) -> m.Reply:
    return replace(honest, lost=True) if isinstance(honest, m.ChangesReply) and request.feed else honest


@pytest.mark.parametrize(("story", "excused_count"), [("at 0 s heal n3", 0), ("at 1 s pause n3; at 2.4 s heal n3", 2)])
def test_a_far_node_beside_a_liar_causes_no_gap(story: str, excused_count: int) -> None:
    async def program(cluster: Any) -> list[bool]:
        cache, gaps = await cluster.client(), []
        await asyncio.sleep(2)
        for _ in range(5):
            async with cache.watch("k") as watch:
                gaps.append(isinstance(await watch.next(0.5), Gap))
        return gaps

    sites = nx.complete_graph(4)
    nx.set_edge_attributes(sites, {edge: 60 if 3 in edge else 2 for edge in sites.edges}, "round_trip_ms")
    timeline = f"{story}; never heal"
    (gaps,) = sim.check(program, [0], topology=sites, lies={"n0": loses_changes}, lie_percent=100, timeline=timeline)
    assert not any(gaps[excused_count:])
