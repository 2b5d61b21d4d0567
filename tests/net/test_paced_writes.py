"""A transport gets a large message only as fast as its peer takes it, and all bytes in order."""

import asyncio
import random

from quorumcache.net.paced_writes import PIECE_BYTES, PacedWrites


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
