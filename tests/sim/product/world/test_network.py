"""Simulated connections behave as those of TCP do."""

from dataclasses import replace

import pytest
from aiohttp import WSMsgType

from sim.base.clock import World
from sim.machines.network import Network, Socket
from sim.machines.process import Process
from sim.product.plan import plan_of


@pytest.mark.parametrize("seed", range(3))
def test_a_connection_that_breaks_on_a_slow_link_delivers_nothing_after_the_gap(seed: int) -> None:
    world = World(seed)
    plan = replace(plan_of(seed), stall_chance=0.2)
    network = Network(world, plan.latency_us, plan.stalls)
    network.faulty_until_us = world.now_us + 60_000_000
    network.limit_bandwidth("near", 1)
    near, far = (Socket(network, Process(world, name, 1, 0, pytest.fail)) for name in ("near", "far"))
    near.peer, far.peer = far, near
    sent = [b"%d" % number for number in range(200)]
    for data in sent:
        near.send(WSMsgType.BINARY, data)
    world.run_until(network.faulty_until_us)
    received = [message.data for message in far._inbox if message.type is WSMsgType.BINARY]
    assert 0 < len(received) < len(sent)
    assert received == sent[: len(received)]
