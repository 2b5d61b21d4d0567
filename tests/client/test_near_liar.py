"""A lying nearest node costs no more than a dead one, and honest clusters do not pay for that. Time is virtual."""

import asyncio
import random

import networkx as nx
import pytest

import sim
from bench.near_liar import LAYOUTS, latencies_beside, star
from quorumcache.core import messages as m
from quorumcache.core.client.coordinator import Coordinator


@pytest.mark.parametrize(
    ("layout", "call", "lie", "percent"),
    [
        ("regions", "`get`", "forged-value", 100),
        ("regions", "`incr`", "lying-floor", 100),
        ("one site", "`get`", "silent", 33),
    ],
)
def test_a_liar_costs_no_more_than_a_dead_node(layout, call, lie, percent):
    trips_ms = LAYOUTS[layout]
    dead = latencies_beside(trips_ms, [call], timeline="at 0.5 s kill n0; never heal")[call]
    lying = latencies_beside(trips_ms, [call], faults=0, lies={"n0": lie}, lie_percent=percent)[call]
    rounds_count = 1 if call == "`get`" else 3
    assert 1 <= dead.median / (rounds_count * max(trips_ms)) < 1.15
    assert lying.median < 1.1 * dead.median
    assert lying.p99 < 1.25 * dead.p99


@pytest.fixture
def value_bytes(monkeypatch):
    """The node of each answer to a fast round, and the size of its values."""
    seen = []
    receive = Coordinator.receive

    def note(self, node, reply, now_us):
        if type(reply) is m.ReadReply:
            seen.append((node, sum(map(len, reply.values))))
        receive(self, node, reply, now_us)

    monkeypatch.setattr(Coordinator, "receive", note)
    return seen


def test_both_near_nodes_send_a_large_map_although_one_has_left_it_out(value_bytes):
    async def program(cluster):
        cache = await cluster.client()
        await asyncio.sleep(1)
        await cache.map_("large").set_many(items := {str(x): random.Random(x).randbytes(20_000) for x in range(300)})
        await asyncio.sleep(20)
        for _ in range(30):
            await cache.get("absent")
        value_bytes.clear()
        assert await cache.map_("large").items() == items

    links = [("client 1", f"n{node}", {"round_trip_ms": ms}) for node, ms in enumerate((1, 1, 10, 10))]
    sim.check(program, [0], topology=nx.Graph(links), faults=0)
    assert {node for node, size in value_bytes if size > 20_000} == {0, 1}


def test_a_busy_key_keeps_the_reserve(value_bytes):
    async def program(cluster):
        reader, writer = await cluster.client(), await cluster.client()
        await writer.set("busy", b"0")
        await asyncio.sleep(1)
        draw = random.Random(0)

        async def write():
            while True:
                await asyncio.sleep(0.01 * draw.random())
                await writer.set("busy", draw.randbytes(8))

        writing = asyncio.create_task(write())
        for _ in range(1000):
            assert await reader.get("busy")
        writing.cancel()

    sim.check(program, [0], faults=0, **star(LAYOUTS["one site"]))
    assert len(value_bytes) < 3.4 * 1000
