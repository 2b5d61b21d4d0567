"""A server that stands in for a node, and can close while others connect to it."""

import asyncio
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

Serve = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None] | None]

#: The loop iterations in which an accepted socket gets its transport and reaches `serve`.
_ACCEPT_ITERATIONS = 3


@asynccontextmanager
async def listening(serve: Serve, context: ssl.SSLContext | None = None, *, port: int = 0) -> AsyncIterator[int]:
    """Run a server on loopback, and yield its port. Its connections end with the block."""
    writers: list[asyncio.StreamWriter] = []

    def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> Awaitable[None] | None:
        writers.append(writer)
        return serve(reader, writer)

    server = await asyncio.start_server(accept, "127.0.0.1", port, ssl=context)
    try:
        yield server.sockets[0].getsockname()[1]
    finally:
        # asyncio leaks a socket that it accepted just before the server closes. Its warning would fail a later test.
        asyncio.get_running_loop().remove_reader(server.sockets[0])
        for _ in range(_ACCEPT_ITERATIONS):
            await asyncio.sleep(0)
        server.close()
        for writer in writers:
            if not writer.is_closing():
                writer.transport.abort()
        await asyncio.sleep(0)
