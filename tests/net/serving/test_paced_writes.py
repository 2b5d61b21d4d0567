"""A transport gets a large message only as fast as its peer takes it, and all bytes in order."""

import asyncio
import random
from typing import Any

import pytest
from aiohttp import web

from quorumcache import Unavailable
from quorumcache.net.serving.paced_writes import PIECE_BYTES, PacedWrites
from quorumcache.testing import LocalCluster


class Narrow(asyncio.WriteTransport):
    """Pauses after each write."""

    def __init__(self) -> None:
        super().__init__()
        self.pieces: list[bytes] = []
        self.writes = PacedWrites(self)

    def write(self, data: bytes | bytearray | memoryview) -> None:
        self.pieces.append(bytes(data))
        self.writes.is_paused = True

    def is_closing(self) -> bool:
        return False

    def get_write_buffer_size(self) -> int:
        return 0


def test_a_small_message_waits_behind_the_pieces_of_a_large_one() -> None:
    transport, large = Narrow(), random.Random(1).randbytes(3 * PIECE_BYTES + 1)
    transport.writes.write(large)
    transport.writes.write(b"pong")
    assert transport.writes.unsent_bytes == 2 * PIECE_BYTES + 5
    for count in range(1, 5):
        assert len(transport.pieces) == count
        transport.writes.resume()
    assert b"".join(transport.pieces) == large + b"pong"


async def test_a_node_stops_although_a_client_never_takes_its_last_message(monkeypatch: pytest.MonkeyPatch) -> None:
    close = web.WebSocketResponse.close

    async def stalled(self: web.WebSocketResponse, **options: Any) -> bool:
        if options.get("message") == b"the node stops":
            await asyncio.Event().wait()
        return await close(self, **options)

    async with LocalCluster(f=0, tls=False) as cluster, await cluster.client() as client:
        await client.set("key", b"value")
        monkeypatch.setattr(web.WebSocketResponse, "close", stalled)
        await asyncio.wait_for(cluster.kill(0), 30)
        with pytest.raises(Unavailable):
            await client.get("key")
