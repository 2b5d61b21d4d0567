"""Four node processes, of which one keeps changing its lie, and a gateway process. `make test-programs` uses them."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Self

import pytest
import pytest_asyncio

from quorumcache.core.config import to_toml
from quorumcache.net.http_server import free_ports
from quorumcache.testing import LocalCluster
from quorumcache.wire.founding import NAMESPACES
from quorumcache.wire.keys import write_key_file

LIAR = 1


class GatewayProcess:
    """`quorumcache gateway` on a port that stays the same after a restart. Its log must have no traceback."""

    def __init__(self, cluster: LocalCluster, directory: Path) -> None:
        (directory / "cluster.toml").write_text(to_toml(cluster.signed))
        write_key_file(directory / "writer.key", cluster.writers["default"], role="writer")
        (self.port,) = free_ports(1)
        self._log = directory / "log"
        self._options = ["-c", str(directory), "-k", str(directory / "writer.key"), "--port", str(self.port)]

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.kill()

    async def start(self) -> None:
        with self._log.open("w") as log:
            command = [sys.executable, "-m", "quorumcache.cli", "gateway", *self._options]
            self._process = await asyncio.create_subprocess_exec(*command, stdout=log, stderr=subprocess.STDOUT)
        while "Serving" not in self._log.read_text():
            assert self._process.returncode is None, self._log.read_text()
            await asyncio.sleep(0.05)

    async def kill(self) -> None:
        self._process.kill()
        await self._process.wait()
        assert "Traceback" not in self._log.read_text(), self._log.read_text()


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster() -> AsyncIterator[LocalCluster]:
    async with LocalCluster(
        processes=True, storage="sqlite", namespaces=NAMESPACES[1:], byzantine={LIAR: "changing"}, max_skew=1.0
    ) as cluster:
        yield cluster
        assert (await cluster.status(LIAR))["lying"]["told"] > 0


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def gateway(cluster: LocalCluster, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[GatewayProcess]:
    async with GatewayProcess(cluster, tmp_path_factory.mktemp("gateway")) as gateway:
        yield gateway
