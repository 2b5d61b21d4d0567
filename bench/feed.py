"""Measures the HTTP gateway's feed with 1 and 200 callers, and 100 and 10,000 keys, beside a watch of etcd.

Values have 100 bytes, on four nodes. The callers join one after the other, and get all keys. Then a writer changes one
key at a time. The delay lasts from the start of a write until the last caller has its event. CPU time and memory are
those of the gateway or of etcd. etcd is measured if it is on the PATH: one member, through its JSON interface.

    python -m bench feed [--no-tls] [--json PATH]
"""

import asyncio
import multiprocessing
import shutil
import subprocess
import sys
import tempfile
import time
from base64 import b64encode
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from itertools import product
from multiprocessing.connection import Connection
from pathlib import Path
from statistics import median
from typing import Any

import aiohttp
import psutil

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from bench.cluster import arguments, free_ports, processor_s, run_loop, running_cluster, write_json
from quorumcache.client import Client
from quorumcache.core.config import SignedConfiguration
from quorumcache.gateway.http import HttpGateway
from quorumcache.node.garbage_collection import collect_seldom
from quorumcache.wire.keys import SigningKey

KEY_COUNTS = (100, 10_000)
CALLER_COUNTS = (1, 200)
CHANGES = 30
PAUSE_S = 0.15
VALUE = b"v" * 100


async def skip_to(stream: aiohttp.StreamReader, mark: bytes) -> None:
    """Read until `mark` has arrived."""
    seen = b""
    while mark not in seen:
        if not (data := await stream.readany()):
            raise ConnectionError("the stream has ended")
        seen = seen[-len(mark) :] + data


def _gateway_process(signed: SignedConfiguration, seed: bytes, pipe: Connection) -> None:
    async def main() -> None:
        collect_seldom()
        async with await Client.connect(signed, key=SigningKey(seed)) as client:
            await (gateway := HttpGateway(client, host="127.0.0.1", port=0)).start()
            pipe.send(gateway.port)
            await asyncio.Event().wait()

    run_loop(main())


class Gateway:
    """A gateway in its own process, in front of a cluster that has the keys."""

    name = "quorumcache"
    event_mark = b"event: put"

    def __init__(self, signed: SignedConfiguration, writer: SigningKey, nodes: list[int]) -> None:
        self._signed, self._writer = signed, writer
        self.nodes = nodes

    @asynccontextmanager
    async def serving(self, keys: list[str]) -> AsyncIterator[tuple[int, int]]:
        """Yield the port and the process id."""
        async with Client(self._signed, key=self._writer) as client:
            await client.set_many(dict.fromkeys(keys, VALUE))
        context = multiprocessing.get_context("spawn")
        ours, theirs = context.Pipe()
        process = context.Process(target=_gateway_process, args=(self._signed, self._writer.seed, theirs))
        process.start()
        theirs.close()
        try:
            yield ours.recv(), process.pid or 0
        finally:
            process.kill()
            process.join()

    async def join(self, http: aiohttp.ClientSession, prefix: str) -> aiohttp.ClientResponse:
        """Return a stream of changes, after reading all keys."""
        response = await http.get("/v1/default/", params={"prefix": prefix}, headers={"Accept": "text/event-stream"})
        await skip_to(response.content, b"event: ready")
        return response

    async def write(self, http: aiohttp.ClientSession, key: str) -> None:
        """Write a key."""
        await (await http.put(f"/v1/default/{key}", data=VALUE)).read()


class Etcd:
    """Does the same with etcd."""

    name = "etcd"
    event_mark = b'"events"'
    nodes: list[int] = []  # noqa: RUF012 - it stays empty

    @asynccontextmanager
    async def serving(self, keys: list[str]) -> AsyncIterator[tuple[int, int]]:
        """Yield the port and the process id."""
        ports = free_ports(2)
        url, peer = (f"http://127.0.0.1:{port}" for port in ports)
        options = ["--listen-client-urls", url, "--advertise-client-urls", url, "--listen-peer-urls", peer]
        options += ["--initial-advertise-peer-urls", peer, "--initial-cluster", f"default={peer}"]
        with tempfile.TemporaryDirectory() as place:
            process = await asyncio.create_subprocess_exec(
                "etcd", "--data-dir", place, "--unsafe-no-fsync", *options, stderr=subprocess.DEVNULL
            )
            try:
                async with aiohttp.ClientSession(url, raise_for_status=True) as http, asyncio.timeout(120):
                    await self._fill(http, keys)
                yield ports[0], process.pid
            finally:
                process.kill()
                await process.wait()

    async def _fill(self, http: aiohttp.ClientSession, keys: list[str]) -> None:
        while True:
            with suppress(aiohttp.ClientError):  # It is still starting.
                await self.write(http, keys[0])
                break
            await asyncio.sleep(0.1)
        for start in range(0, len(keys), 100):
            puts = [{"request_put": _put(key)} for key in keys[start : start + 100]]
            await (await http.post("/v3/kv/txn", json={"success": puts})).read()

    async def join(self, http: aiohttp.ClientSession, prefix: str) -> aiohttp.ClientResponse:
        """Return a stream of changes, after reading all keys."""
        span = {"key": b64encode(prefix.encode()).decode(), "range_end": b64encode(f"{prefix}~".encode()).decode()}
        response = await http.post("/v3/watch", json={"create_request": span})
        await skip_to(response.content, b'"created"')
        await (await http.post("/v3/kv/range", json=span)).read()
        return response

    async def write(self, http: aiohttp.ClientSession, key: str) -> None:
        """Write a key."""
        await (await http.post("/v3/kv/put", json=_put(key))).read()


def _put(key: str) -> dict[str, str]:
    return {"key": b64encode(key.encode()).decode(), "value": b64encode(VALUE).decode()}


async def measure(side: Gateway | Etcd, keys_count: int, callers_count: int) -> dict[str, float]:
    """Return the figures of one row."""
    prefix = f"k{keys_count}:"
    keys = [f"{prefix}{number:07}" for number in range(keys_count)]
    async with AsyncExitStack() as stack:
        port, pid = await stack.enter_async_context(side.serving(keys))
        options: dict[str, Any] = {"connector": aiohttp.TCPConnector(limit=0), "raise_for_status": True}
        http = await stack.enter_async_context(aiohttp.ClientSession(f"http://127.0.0.1:{port}", **options))
        idle_s, nodes_s = processor_s([pid]), processor_s(side.nodes)
        streams = [await stack.enter_async_context(await side.join(http, prefix)) for _ in range(callers_count)]
        joined_s = processor_s([pid])
        delays_s = []
        for key in keys[:CHANGES]:
            await asyncio.sleep(PAUSE_S)
            began_s = time.perf_counter()
            await side.write(http, key)
            await asyncio.gather(*(skip_to(stream.content, side.event_mark) for stream in streams))
            delays_s.append(time.perf_counter() - began_s)
        return {
            "delay_ms": median(delays_s) * 1e3,
            "joining_cpu_s": joined_s - idle_s,
            "change_cpu_ms": (processor_s([pid]) - joined_s) / CHANGES * 1e3,
            "memory_mb": psutil.Process(pid).memory_info().rss / 1e6,
            "nodes_cpu_s": processor_s(side.nodes) - nodes_s,
        }


async def measure_all(sides: list[Gateway | Etcd]) -> dict[str, float]:
    """Print the table, and return its figures."""
    figures = {}
    print(
        "| | keys | callers | delay | CPU to join | CPU for a change | memory | nodes' CPU in all |\n"
        + "|---" * 8
        + "|"
    )
    for side, keys_count, callers_count in product(sides, KEY_COUNTS, CALLER_COUNTS):
        row = await measure(side, keys_count, callers_count)
        cells = "{delay_ms:.0f} ms | {joining_cpu_s:.2f} s | {change_cpu_ms:.1f} ms | {memory_mb:.0f} MB".format(**row)
        nodes = f"{row['nodes_cpu_s']:.2f} s" if side.nodes else ""
        print(f"| {side.name} | {keys_count:,} | {callers_count} | {cells} | {nodes} |", flush=True)
        figures |= {f"{side.name}_{name}_{keys_count}_{callers_count}": figure for name, figure in row.items()}
    return figures


def main() -> None:
    given = arguments(__doc__).parse_args()
    with running_cluster(tls=given.tls) as cluster:
        sides = [Gateway(*cluster), *([Etcd()] if shutil.which("etcd") else [])]
        write_json(given.json, run_loop(measure_all(sides)))


if __name__ == "__main__":
    main()
