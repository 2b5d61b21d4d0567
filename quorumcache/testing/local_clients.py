"""Makes the clients of a local cluster, names them in its network and history, and closes them."""

import asyncio
import contextlib
from collections.abc import Mapping
from concurrent.futures import Future
from typing import Final

from quorumcache.client import Client
from quorumcache.client.options import ClientOptions
from quorumcache.client.sync.client import SyncClient
from quorumcache.core.config import (
    SignedConfiguration,
)
from quorumcache.driver.namespace.operations import operations_of
from quorumcache.errors import Misuse
from quorumcache.testing.network import Network
from quorumcache.testing.recording import Recording
from quorumcache.wire.keys import SigningKey

RECONNECT_S_MAX: Final = 3.0


class LocalClients:
    """The clients of one cluster. `writers` has the keys by name."""

    def __init__(self, writers: Mapping[str, SigningKey], network: Network) -> None:
        self._writers = writers
        self._network = network
        self._loop: asyncio.AbstractEventLoop | None = None
        self._recording: Recording | None = None
        self._recorded: list[Client] = []
        self._own: list[Client] = []
        self._blocking: list[SyncClient] = []
        #: The clients that were made in another event loop than that of the nodes.
        self._guests: list[tuple[Client, asyncio.AbstractEventLoop]] = []

    @property
    def numbers(self) -> range:
        """The numbers of the recorded clients."""
        return range(1, len(self._recorded) + 1)

    def begin(self, recording: Recording | None) -> None:
        """Take the running event loop as that of the nodes. `recording` gets the calls of all further clients."""
        self._loop = asyncio.get_running_loop()
        self._recording = recording

    async def connect(
        self, signed: SignedConfiguration, writer: str | None, options: ClientOptions, number: int | None = None
    ) -> Client:
        """Return a connected client. `number` is its number in a timeline."""
        client: Client = Client(signed, key=None if writer is None else self.key_of(writer), **options)
        await asyncio.wrap_future(self._follow(client, number))
        await client._connected()
        if (loop := asyncio.get_running_loop()) is self._loop:
            self._own.append(client)
        else:
            self._guests.append((client, loop))
        return client

    def connect_blocking(self, signed: SignedConfiguration, writer: str | None, options: ClientOptions) -> SyncClient:
        """Return a connected blocking client."""
        client = SyncClient(signed, key=None if writer is None else self.key_of(writer), **options)
        self._blocking.append(client)
        self._follow(client._twin).result()
        return client.__enter__()

    def key_of(self, writer: str) -> SigningKey:
        """Return the key of a writer. Raises Misuse."""
        if writer not in self._writers and writer != "default":
            raise Misuse(f"the cluster has no writer {writer!r}; it has {', '.join(self._writers)}")
        return self._writers.get(writer) or next(iter(self._writers.values()))

    async def let_reconnect(self) -> None:
        """A client without a quorum refuses calls until its next attempt to connect, so the next cell would fail."""
        engines = [operations_of(client).engine for client in self._recorded]
        with contextlib.suppress(TimeoutError):  # Too many nodes may still be down.
            async with asyncio.timeout(RECONNECT_S_MAX):
                while any(each.is_lost and not each.closed for each in engines):  # noqa: ASYNC110 - in other threads
                    await asyncio.sleep(0.02)

    def close_blocking(self) -> None:
        """Close the blocking clients."""
        with contextlib.ExitStack() as stack:
            while self._blocking:
                stack.callback(self._blocking.pop().close)

    async def close(self) -> None:
        """Close the async clients, even if one of them fails."""
        clients = self._own
        self._own = []
        while self._guests:
            client, loop = self._guests.pop()
            if loop.is_running():  # Do not wait, because that loop may be blocked in `close`.
                asyncio.run_coroutine_threadsafe(client.close(), loop)
            else:
                clients.append(client)
        async with contextlib.AsyncExitStack() as stack:
            for client in clients:
                stack.push_async_callback(client.close)

    def _follow(self, client: Client, number: int | None = None) -> Future[None]:
        """Give a fresh client its names in the history and the network. It may connect when the future is done."""
        if self._recording is not None:
            self._recorded.append(client)
            number = self._recorded.index(client) + 1
            self._recording.follow(client, number)
        names = [] if number is None else [f"client {number}"]
        names += [name for name, key in self._writers.items() if key.public == client.writer]
        return self._network.join(operations_of(client).connection, tuple(names))
