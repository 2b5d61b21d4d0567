"""The relays of a live cluster leave no socket behind."""

import asyncio
import gc
import socket

import pytest

from quorumcache.net.serving.http_server import free_ports
from quorumcache.testing.relay import Relay
from quorumcache.testing.timeline import LinkState


@pytest.mark.parametrize("iterations", range(10))
def test_a_connection_that_arrives_during_the_stop_leaks_no_socket(
    iterations: int, recwarn: pytest.WarningsRecorder
) -> None:
    async def connect_and_stop(client: socket.socket, target_port: int) -> None:
        (port,) = free_ports(1)
        relay = Relay(target_port, LinkState(), LinkState())
        await relay.start(port)
        client.connect(("127.0.0.1", port))
        for _ in range(iterations):
            await asyncio.sleep(0)
        await relay.stop()
        for _ in range(3):  # asyncio finishes its own task for the connection.
            await asyncio.sleep(0)
        assert asyncio.all_tasks() == {asyncio.current_task()}

    with socket.create_server(("127.0.0.1", 0)) as target, socket.socket() as client:
        asyncio.run(connect_and_stop(client, target.getsockname()[1]))
        gc.collect()
    assert not recwarn.list
