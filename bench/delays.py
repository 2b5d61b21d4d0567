"""A proxy that makes nodes on this machine seem far away. It runs in a process of its own, and needs no root."""

from __future__ import annotations

import asyncio
import multiprocessing
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from functools import partial
from multiprocessing.connection import Connection
from typing import Final, NamedTuple

_LOOPBACK: Final = "127.0.0.1"
_CHUNK_BYTES_MAX: Final = 1 << 16
#: The limit of chunks on their way, for each direction of a connection.
_CHUNKS_MAX: Final = 1024
_START_S_MAX: Final = 20.0


class Route(NamedTuple):
    """Connections to `port` reach `target_port`, with a round trip of `round_s` seconds."""

    port: int
    target_port: int
    round_s: float


@contextmanager
def running_proxy(routes: Sequence[Route]) -> Iterator[None]:
    """Serve `routes` while the block runs."""
    context = multiprocessing.get_context("spawn")
    ours, theirs = context.Pipe()
    process = context.Process(target=_proxy_process, args=(routes, theirs), daemon=True)
    process.start()
    try:
        if not ours.poll(_START_S_MAX):
            raise RuntimeError(f"the proxy did not start (exit code {process.exitcode})")
        yield
    finally:
        process.kill()
        process.join()


def _proxy_process(routes: Sequence[Route], parent: Connection) -> None:
    async def main() -> None:
        servers = [await asyncio.start_server(partial(_serve, route), _LOOPBACK, route.port) for route in routes]
        parent.send(len(servers))
        await asyncio.to_thread(parent.poll, None)  # This returns if the parent dies.

    asyncio.run(main())


async def _serve(route: Route, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    # If one side breaks off or the node is down, closing the connection tells the other side.
    with closing(writer), suppress(OSError):
        await asyncio.sleep(route.round_s)  # The handshake of TCP, which takes no time on loopback.
        far_reader, far_writer = await asyncio.open_connection(_LOOPBACK, route.target_port)
        way_s = route.round_s / 2
        await asyncio.gather(_carry(reader, far_writer, way_s), _carry(far_reader, writer, way_s))


async def _carry(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, way_s: float) -> None:
    """Pass each chunk on `way_s` seconds after it arrived. Chunks do not wait for each other."""
    clock = asyncio.get_running_loop().time
    chunks: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(_CHUNKS_MAX)

    async def take() -> None:
        with suppress(OSError):
            while data := await reader.read(_CHUNK_BYTES_MAX):
                await chunks.put((clock() + way_s, data))
        await chunks.put((clock() + way_s, b""))

    taking = asyncio.create_task(take())
    try:
        while True:
            due_s, data = await chunks.get()
            await asyncio.sleep(due_s - clock())
            if not data or writer.is_closing():
                return
            writer.write(data)
            await writer.drain()
    finally:
        taking.cancel()
        writer.close()
