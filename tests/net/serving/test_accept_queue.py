"""A node spends its handshakes on clients that still wait, and does other work in between."""

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator

import pytest

from quorumcache.net.serving import accept_queue

pytestmark = pytest.mark.skipif(not accept_queue.IS_SUPPORTED, reason="this system has no accept line")


@contextlib.asynccontextmanager
async def crowd_of(count: int) -> AsyncIterator[tuple[list[socket.socket], asyncio.Queue[int]]]:
    """Yield clients that have connected together, and a queue with the number of each whose handshake begins."""
    begun = asyncio.Queue[int]()

    async def shake_hands(connection: socket.socket) -> None:
        with connection:
            begun.put_nowait(connection.recv(1)[0])
            await asyncio.Event().wait()

    async with contextlib.AsyncExitStack() as stack:
        listening = socket.create_server(("127.0.0.1", 0))
        stack.push_async_callback(accept_queue.AcceptQueue([listening], shake_hands).stop)
        clients = [stack.enter_context(socket.create_connection(listening.getsockname())) for _ in range(count)]
        for number, client in enumerate(clients):
            client.send(bytes([number]))
        yield clients, begun


async def test_the_newest_connection_is_first_and_hanging_handshakes_block_nobody() -> None:
    async with crowd_of(4) as (_, begun):
        assert [await begun.get() for _ in range(4)] == [3, 2, 1, 0]


async def test_one_handshake_begins_in_each_loop_iteration() -> None:
    async with crowd_of(8) as (_, begun):
        while (before := begun.qsize()) < 8:
            await asyncio.sleep(0)
            assert begun.qsize() <= before + 1


async def test_a_client_that_has_left_gets_no_handshake() -> None:
    async with crowd_of(4) as (clients, begun):
        clients[1].close()
        clients[3].close()
        assert [await begun.get() for _ in range(2)] == [2, 0]


async def test_a_full_queue_leaves_connections_in_the_backlog(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(accept_queue, "files_max", lambda: 8)
    async with crowd_of(5) as (_, begun):
        assert await begun.get() == 1
        assert {await begun.get() for _ in range(4)} == {0, 2, 3, 4}


async def test_a_connection_that_has_waited_too_long_is_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(accept_queue, "WAIT_S_MAX", 0)
    async with crowd_of(1) as (clients, begun):
        with contextlib.suppress(ConnectionResetError):
            assert await asyncio.to_thread(clients[0].recv, 1) == b""
        assert begun.empty()
