"""Writers behind two HTTP gateways and a Python client add to one key beside a liar, and lose no update."""

import asyncio
import re
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import aiohttp
import pytest

from quorumcache.core.config import to_toml
from quorumcache.files.key_files import write_key_file
from quorumcache.testing import LocalCluster

WRITERS = 16
ADDITIONS = 4


@asynccontextmanager
async def _gateway(directory: Path, writer: str) -> AsyncIterator[str]:
    """Run `quorumcache http`, and yield the address of the key."""
    files = "--cluster", str(directory / "cluster.toml"), "--key", str(directory / f"{writer}.key")
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "quorumcache", "http", *files, "--port", "0"),
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
    )
    try:
        while not (found := re.search(r"http://127\.0\.0\.1:\d+", line := (await process.stdout.readline()).decode())):
            assert line, "the gateway has exited"
        yield f"{found[0]}/v1/exact/sum"
    finally:
        process.terminate()
        await process.communicate()


async def _add(http: aiohttp.ClientSession, url: str) -> int:
    """Add 1 several times, and return the number of conflicts."""
    statuses = []
    while statuses.count(204) < ADDITIONS:
        async with http.get(url, raise_for_status=True) as read:
            number, tag = int(await read.read()), read.headers["ETag"]
        async with http.put(url, data=b"%d" % (number + 1), headers={"If-Match": tag}) as written:
            assert written.status in (204, 412), await written.text()
            statuses.append(written.status)
    return statuses.count(412)


@pytest.mark.slow
async def test_sixteen_writers_lose_no_update_and_tags_outlive_gateways(tmp_path: Path) -> None:
    async with (
        LocalCluster(processes=True, writers=["a", "b", "c"], byzantine={0: "forged-value"}, tls=False) as cluster,
        aiohttp.ClientSession() as http,
    ):
        (tmp_path / "cluster.toml").write_text(to_toml(cluster.signed))
        for name, key in cluster.writers.items():
            write_key_file(tmp_path / f"{name}.key", key, role="writer")
        client = await cluster.client("c", namespace="exact")
        await client.set("sum", b"0")

        async def add_in_python() -> None:
            for _ in range(WRITERS):
                await client.update("sum", lambda old: b"%d" % (int(old) + 1))

        async with _gateway(tmp_path, "a") as one, _gateway(tmp_path, "b") as two:
            _, *conflicts = await asyncio.gather(add_in_python(), *(_add(http, url) for url in [one, two] * 8))
            async with http.get(one) as read:
                assert int(await read.read()) == WRITERS * ADDITIONS + WRITERS
        assert sum(conflicts) > 0
        assert await cluster.lies_told() > 0
        async with (
            _gateway(tmp_path, "b") as url,
            http.get(url, headers={"If-None-Match": read.headers["ETag"]}) as again,
        ):
            assert again.status == 304
