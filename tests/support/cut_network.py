"""A cluster whose nodes are reached only through proxies that a test can cut or slow down."""

import asyncio
import contextlib
from collections.abc import AsyncIterator

from quorumcache.files.founding import Founded, found_cluster
from quorumcache.node import RunningNode
from tests.support.listening import listening

PART_BYTES = 4096


class Proxy:
    """Passes connections to `node_port`. A connection that has lost a byte in a cut passes nothing ever after."""

    def __init__(self) -> None:
        self.node_port = 0
        self.is_cut = False
        self.connections_count = 0
        #: The pause after each part that is passed: to the node, and from it.
        self.pauses_s = (0.0, 0.0)
        self._tasks: set[asyncio.Task[None]] = set()

    def accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.connections_count += 1
        self._tasks.add(asyncio.create_task(self._serve(reader, writer)))

    async def stop(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError):
            node_reader, node_writer = await asyncio.open_connection("127.0.0.1", self.node_port)
            with contextlib.closing(node_writer):
                await asyncio.gather(self._pass(reader, node_writer, 0), self._pass(node_reader, writer, 1))

    async def _pass(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, way: int) -> None:
        is_lost = False
        with contextlib.closing(writer):
            while part := await reader.read(PART_BYTES):
                is_lost |= self.is_cut
                if not is_lost and not writer.is_closing():
                    writer.write(part)
                    await asyncio.sleep(self.pauses_s[way])


class CutCluster:
    """The nodes, and the proxy before each."""

    def __init__(self, founded: Founded, nodes: list[RunningNode], proxies: list[Proxy]) -> None:
        self.founded, self.nodes, self.proxies = founded, nodes, proxies

    def cut(self, is_cut: bool) -> None:
        for proxy in self.proxies:
            proxy.is_cut = is_cut


@contextlib.asynccontextmanager
async def cut_cluster(f: int, *, tls: bool = False) -> AsyncIterator[CutCluster]:
    """Start 3f+1 nodes, whose configuration names the addresses of their proxies."""
    async with contextlib.AsyncExitStack() as stack:
        proxies, addresses = [Proxy() for _ in range(3 * f + 1)], []
        for proxy in proxies:
            stack.push_async_callback(proxy.stop)
            addresses.append(f"127.0.0.1:{await stack.enter_async_context(listening(proxy.accept))}")
        founded = found_cluster(f=f, addresses=addresses, max_skew_us=100_000, shards=8, tls=tls)
        nodes = [RunningNode(founded.configuration, key, port=0, is_unused=True) for key in founded.nodes]
        for node, proxy in zip(nodes, proxies, strict=True):
            await node.start()
            stack.push_async_callback(node.stop)
            proxy.node_port = node.server.port
        yield CutCluster(founded, nodes, proxies)
