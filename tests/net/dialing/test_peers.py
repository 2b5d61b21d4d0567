"""The connections to nodes harm nothing else in their process."""

import asyncio
import contextlib
import gc
import os
import socket
import struct
from collections.abc import Callable
from dataclasses import replace
from typing import Any
from unittest import mock

import aiohttp
import pytest

from quorumcache.core.config import Configuration
from quorumcache.core.config.amend import in_teams
from quorumcache.files.founding import found_cluster
from quorumcache.net.dialing.peers import Peers, open_http
from quorumcache.net.serving.http_server import free_ports
from quorumcache.net.statuses import ask_node
from quorumcache.net.tls import certificate_of, server_context
from tests.support.cluster import configuration_of
from tests.support.event_loops import on_both_loops


@on_both_loops
@pytest.mark.parametrize("scheme", ["http", "https"])
def test_a_connection_that_is_reset_at_once_closes_no_other_file(
    new_loop: Callable[[], asyncio.AbstractEventLoop], scheme: str
) -> None:
    """If a node resets a new connection, the garbage collector must not close the socket's descriptor a second time.

    By then another file may have the same descriptor number.
    """

    async def connect_and_open_a_file(server: socket.socket) -> None:
        loop: Any = asyncio.get_running_loop()
        connect = loop.sock_connect

        async def connect_and_reset(*arguments: Any) -> None:
            await connect(*arguments)
            with server.accept()[0] as accepted:
                accepted.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))

        loop.sock_connect = connect_and_reset
        async with open_http() as http:
            with pytest.raises(aiohttp.ClientError):
                await http.get(f"{scheme}://127.0.0.1:{server.getsockname()[1]}/", ssl=False)
            await asyncio.sleep(0.01)
            descriptor = os.open(os.devnull, os.O_RDONLY)
            gc.collect()
            os.close(descriptor)

    with socket.create_server(("127.0.0.1", 0)) as server, asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(connect_and_open_a_file(server))


async def _open_session(configuration: Configuration) -> None:
    async with Peers(configuration, [0], None) as peers:
        await peers.up(1, wait_s_max=60)


async def _ask_for_status(configuration: Configuration) -> None:
    async with open_http() as http:
        await ask_node(http, configuration, configuration.nodes[0], 60)


@on_both_loops
@pytest.mark.parametrize("ask", [_open_session, _ask_for_status])
def test_an_abandoned_request_to_a_silent_node_leaves_no_connection(
    new_loop: Callable[[], asyncio.AbstractEventLoop], ask: Callable[[Configuration], Any]
) -> None:
    """An orderly end of TLS waits for the node. The connection would outlive the loop of a command."""

    def take_request() -> socket.socket:
        with context.wrap_socket(server.accept()[0], server_side=True) as connection:
            assert connection.recv(3) == b"GET"
            return socket.socket(fileno=connection.detach())

    async def abandon() -> socket.socket:
        asking = asyncio.create_task(ask(founded.configuration))
        connection = await asyncio.to_thread(take_request)
        asking.cancel()
        await asyncio.wait([asking])
        return connection

    with socket.create_server(("127.0.0.1", 0)) as server, asyncio.Runner(loop_factory=new_loop) as runner:
        ports = server.getsockname()[1], *free_ports(3)
        founded = found_cluster(addresses=[f"127.0.0.1:{port}" for port in ports], shards=1)
        context = server_context(founded.nodes[0], certificate_of(founded.nodes[0]))
        with runner.run(abandon()) as connection, contextlib.suppress(ConnectionResetError):
            connection.settimeout(5)
            while connection.recv(4096):  # This raises TimeoutError if the connection is still open.
                pass


async def test_a_job_waits_only_while_one_group_lacks_more_than_f_sessions() -> None:
    plain = configuration_of(nodes=8)
    configuration = replace(plain, nodes=in_teams(plain.nodes, 4))
    first, second = (group.members for group in configuration.groups.values())
    missing = [first[0], second[0], second[1]]
    peers = Peers(configuration, range(8), None)
    peers.links = {node: mock.Mock(up=node not in missing) for node in range(8)}

    async def open_one(_wait_s_max: float) -> None:
        peers.links[missing.pop()].up = True

    with mock.patch.object(peers, "heard", open_one):
        await peers.quorums_up(wait_s_max=60)
    assert missing == [first[0], second[0]]
