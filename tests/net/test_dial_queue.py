"""The links of one event loop dial an address one after the other."""

import asyncio

import pytest

from quorumcache.net import dial_queue
from quorumcache.net.dial_queue import line_to
from quorumcache.net.link import Link
from quorumcache.testing import LocalCluster


async def test_turns_come_in_order_and_skip_links_that_have_left() -> None:
    line = line_to("a")
    turns = [line_to("a").join() for _ in range(4)]
    line.leave(turns[1])
    line.leave(turns[0])
    assert [turn.done() for turn in turns] == [True, False, True, False]


async def test_a_silent_node_blocks_neither_its_own_line_nor_another() -> None:
    line_to("a").join()
    assert line_to("b").join().done()
    await line_to("a").join()


async def test_clients_that_start_together_shake_hands_in_turn(monkeypatch: pytest.MonkeyPatch) -> None:
    open_session, steps = Link._open, []

    async def recorded(link: Link) -> object:
        steps.append("begin")
        session = await open_session(link)
        steps.append("end")
        return session

    async with LocalCluster(f=0) as cluster:
        monkeypatch.setattr(dial_queue, "TURN_S", 3600)
        monkeypatch.setattr(Link, "_open", recorded)
        await asyncio.gather(*(cluster.client() for _ in range(5)))
        assert steps == ["begin", "end"] * 5
