"""Measures `quorumcache import` of small keys against MSET through a gateway, each into a new cluster.

    python -m bench importing [--keys 100000]

It needs redis-server and Linux. The processor time is that of the nodes, and of the import or the gateway.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import os
import sys
import tempfile
import time
from collections.abc import AsyncIterator
from pathlib import Path

import redis.asyncio as redis

from quorumcache.core.config import NamespaceInfo, to_toml
from quorumcache.files.key_files import write_key_file
from quorumcache.testing import LocalCluster

SPACES = (NamespaceInfo("maps", type="map"), NamespaceInfo("sets", type="set"), NamespaceInfo("exact", type="exact"))
KEYS_PER_MSET = 500


def cpu_s(pid: int) -> float:
    return sum(map(int, Path(f"/proc/{pid}/stat").read_text().split()[13:15])) / os.sysconf("SC_CLK_TCK")


def memory_mib(pid: int) -> int:
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE") >> 20


@contextlib.asynccontextmanager
async def running(*command: str) -> AsyncIterator[asyncio.subprocess.Process]:
    silent = asyncio.subprocess.DEVNULL  # A gateway would log each MSET as slow.
    process = await asyncio.create_subprocess_exec(
        *command, stdout=silent, stderr=silent if "gateway" in command else None
    )
    try:
        yield process
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.terminate()
        await process.wait()


async def fill(socket: str, count: int) -> float:
    """Write the keys with MSET as soon as the server listens. Return the time at which that began."""
    while not await asyncio.to_thread(os.path.exists, socket):  # noqa: ASYNC110
        await asyncio.sleep(0.05)
    began_s = time.monotonic()
    async with redis.Redis(unix_socket_path=socket, socket_timeout=120) as link:
        for at in range(0, count, KEYS_PER_MSET):
            await link.mset({f"key:{number}": b"v" * 32 for number in range(at, min(count, at + KEYS_PER_MSET))})
    return began_s


async def measure(way: str, source: str, count: int, folder: Path) -> None:
    async with LocalCluster(namespaces=SPACES, processes=True, op_time=15, bytes_max=4 << 30) as cluster:
        (folder / "cluster.toml").write_text(to_toml(cluster.signed))
        write_key_file(folder / f"{way}.key", cluster.writers["default"], role="writer")
        arguments = ("gateway", "--unix-socket", f"{folder}/gateway") if way == "MSET" else ("import", source)
        options = ("-c", str(folder), "-k", f"{folder}/{way}.key")
        began_s, before_s, memory = time.monotonic(), sum(cpu_s(cluster.pid(node)) for node in range(4)), []
        async with running(sys.executable, "-m", "quorumcache.cli", *arguments, *options) as process:
            if way == "MSET":
                began_s = await fill(f"{folder}/gateway", count)
                own_s = cpu_s(process.pid)
            while way == "import" and process.returncode is None:
                with contextlib.suppress(OSError):  # The process has just ended.
                    own_s = cpu_s(process.pid)
                    memory.append(memory_mib(process.pid))
                await asyncio.sleep(0.1)
            assert not process.returncode, "the import has failed"
            took_s = time.monotonic() - began_s
        used_s = own_s + sum(cpu_s(cluster.pid(node)) for node in range(4)) - before_s
    print(f"{way}: {took_s:.1f} s, and {used_s:.1f} s of processor time", flush=True)
    if memory:
        print("MiB after each fifth of the time:", *(max(memory[: len(memory) * part // 5]) for part in range(1, 6)))


async def main(count: int) -> None:
    with tempfile.TemporaryDirectory() as folder:
        source = f"{folder}/source"
        async with running("redis-server", "--port", "0", "--unixsocket", source, "--save", "", "--dir", folder):
            await fill(source, count)
            for way in ("MSET", "import"):
                await measure(way, f"unix://{source}", count, Path(folder))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keys", type=int, default=100_000)
    asyncio.run(main(parser.parse_args().keys))
