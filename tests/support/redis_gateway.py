"""Redis gateways for tests, and connections that send plain bytes."""

import asyncio
import socket
import subprocess
import sys
from pathlib import Path
from typing import Any, Self

import pytest

from quorumcache.client import Client
from quorumcache.core.config import NamespaceInfo, to_toml
from quorumcache.files.key_files import write_key_file
from quorumcache.gateway.redis import RedisGateway, Settings
from quorumcache.net.serving.http_server import free_ports
from quorumcache.redis_store.database import DatabaseNames
from quorumcache.testing import LocalCluster
from tests.support.agents import with_sessions

NAMESPACES = (NamespaceInfo("maps", type="map"), NamespaceInfo("sets", type="set"))
#: The namespaces of a cluster that `quorumcache up` makes. A module uses them with `SPACES = WITH_EXACT`.
WITH_EXACT = (*NAMESPACES, NamespaceInfo("exact", type="exact"))
#: Databases without compare-and-set, even if the cluster has a namespace for it.
PLAIN = dict.fromkeys(range(16), DatabaseNames("default", "maps", "sets", shared=True))


class serving:  # noqa: N801
    """A gateway on any free port."""

    def __init__(self, client: Client, **settings: Any) -> None:
        self._gateway = RedisGateway(with_sessions(client), Settings(port=0, **settings))

    async def __aenter__(self) -> RedisGateway:
        await self._gateway.start()
        return self._gateway

    async def __aexit__(self, *_: object) -> None:
        await self._gateway.stop()


class Raw:
    """A connection that sends and receives plain bytes."""

    @classmethod
    async def open(cls, port: int, *, receive_bytes: int = 0) -> Self:
        """Connect to `port`. `receive_bytes` limits how much unread data the system keeps."""
        self = cls()
        client = socket.socket()
        if receive_bytes:
            client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, receive_bytes)
        client.connect(("127.0.0.1", port))
        self.reader, self.writer = await asyncio.open_connection(sock=client)
        return self

    async def ask(self, data: bytes, reply: bytes) -> None:
        """Send bytes, and check that exactly `reply` comes back."""
        self.writer.write(data)
        async with asyncio.timeout(10):
            assert await self.reader.readexactly(len(reply)) == reply

    async def line(self, data: bytes) -> bytes:
        """Send bytes, and return the next line of the reply."""
        self.writer.write(data)
        async with asyncio.timeout(10):
            return (await self.reader.readline()).removesuffix(b"\r\n")

    async def rest(self, data: bytes = b"") -> bytes:
        """Send bytes, and return everything that arrives until the other side closes the connection."""
        if data:
            self.writer.write(data)
        async with asyncio.timeout(10):
            return await self.reader.read(-1)

    async def close(self) -> None:
        self.writer.close()
        try:
            await self.writer.wait_closed()
        except ConnectionError:
            pass  # The other side has already closed the connection.


class GatewayProcess:
    """`quorumcache gateway` on a port that stays the same after a restart. Its log must have no traceback."""

    def __init__(self, cluster: LocalCluster, directory: Path, *options: str) -> None:
        (directory / "cluster.toml").write_text(to_toml(cluster.signed))
        write_key_file(directory / "writer.key", cluster.writers["default"], role="writer")
        (self.port,) = free_ports(1)
        self._log = directory / "log"
        self._options = ["-c", str(directory), "-k", str(directory / "writer.key"), "--port", str(self.port)]
        self._options += options

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.kill()

    async def start(self) -> None:
        with self._log.open("w") as log:
            command = [sys.executable, "-m", "quorumcache.cli", "gateway", *self._options]
            self.process = await asyncio.create_subprocess_exec(*command, stdout=log, stderr=subprocess.STDOUT)
        while "Serving" not in self._log.read_text():
            assert self.process.returncode is None, self._log.read_text()
            await asyncio.sleep(0.05)

    async def terminate(self) -> int:
        """Stop the gateway with SIGTERM, and return its exit code."""
        self.process.terminate()
        code = await self.process.wait()
        assert "Traceback" not in self._log.read_text(), self._log.read_text()
        return code

    async def kill(self) -> None:
        if self.process.returncode is None:
            self.process.kill()
        await self.process.wait()
        assert "Traceback" not in self._log.read_text(), self._log.read_text()


def words(*arguments: bytes) -> bytes:
    """Return the bytes of one command."""
    return b"*%d\r\n" % len(arguments) + b"".join(b"$%d\r\n%b\r\n" % (len(word), word) for word in arguments)


def refused(what: str) -> Any:
    """Expect an error that contains these words."""
    return pytest.raises(Exception, match=what)
