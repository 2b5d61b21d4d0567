"""The links of one event loop dial an address one after the other."""

import asyncio

import pytest

from quorumcache.net.dialing import dial_queue
from quorumcache.net.dialing.dial_queue import queue_for
from quorumcache.net.dialing.link import Link
from quorumcache.testing import LocalCluster


async def test_permits_come_in_order_and_skip_links_that_have_left() -> None:
    queue = queue_for("a")
    permits = [queue_for("a").join() for _ in range(4)]
    queue.leave(permits[1])
    queue.leave(permits[0])
    assert [permit.done() for permit in permits] == [True, False, True, False]


async def test_a_silent_node_blocks_neither_its_own_line_nor_another() -> None:
    queue_for("a").join()
    assert queue_for("b").join().done()
    await queue_for("a").join()


async def test_clients_that_start_together_shake_hands_in_turn(monkeypatch: pytest.MonkeyPatch) -> None:
    open_session, steps = Link._open, []

    async def recorded(link: Link) -> object:
        steps.append("begin")
        session = await open_session(link)
        steps.append("end")
        return session

    async with LocalCluster(f=0) as cluster:
        monkeypatch.setattr(dial_queue, "PERMIT_S", 3600)
        monkeypatch.setattr(Link, "_open", recorded)
        await asyncio.gather(*(cluster.client() for _ in range(5)))
        assert steps == ["begin", "end"] * 5
