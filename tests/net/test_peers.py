"""The connections to nodes harm nothing else in their process."""

import asyncio
import gc
import os
import socket
import struct
from collections.abc import Callable
from typing import Any

import aiohttp
import pytest
import uvloop

from quorumcache.net.peers import open_http


@pytest.mark.parametrize("new_loop", [asyncio.new_event_loop, uvloop.new_event_loop], ids=["asyncio", "uvloop"])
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
