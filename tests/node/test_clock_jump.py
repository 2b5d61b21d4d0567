"""A node whose clock was ahead says so, and starts again as soon as that is safe."""

import asyncio
import logging
from pathlib import Path

import pytest

from quorumcache.cli.node import _watch
from tests.support.changing_cluster import live

HOUR_US = 3_600_000_000


@pytest.mark.parametrize("obstacle", ["none", "a peer is down", "a floor is ahead"])
async def test_a_node_whose_time_stands_still_restarts_only_if_that_is_safe(tmp_path: Path, obstacle: str) -> None:
    async with live(tmp_path, is_new=True, op_time_us=300_000) as cluster:
        node, peer, *_ = cluster.members()
        await asyncio.sleep(1.5)
        node._last_us += HOUR_US  # The machine's clock was ahead for a moment.
        if obstacle == "a peer is down":
            await peer.stop()
        elif obstacle == "a floor is ahead":
            node.node.slots.floors.raise_plain(node.node.slots.shards[0], node.clock_us())
        assert "stands still" in node.status()["not_ready"][0]
        end = asyncio.Event()
        asyncio.get_running_loop().call_later(4, end.set)
        assert await _watch(node, end, logging.getLogger(__name__)) == (obstacle == "none")


async def test_a_node_is_not_ready_while_its_clock_differs_from_those_of_its_peers(tmp_path: Path) -> None:
    async with live(tmp_path, is_new=True) as cluster:
        node, peer, *_ = cluster.members()
        node._peer_watch._clock_us = lambda: node.clock_us() + 5_000_000
        await asyncio.sleep(3)
        assert node.status()["not_ready"] == ["its clock differs from those of most peers by 5.0 s"]
        assert not peer.status()["not_ready"]
