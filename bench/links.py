"""Measures large values, recovery and idle traffic behind a slow link.

Each row starts four node processes with SQLite and TLS. A proxy puts a client, or the node n3, behind one link that all
its connections share. All rows take about 40 minutes. They mostly wait, so several commands can run side by side.

    python -m bench links [--only ROW,ROW] [--peers-python PATH] [--json PATH]
"""

import argparse
import asyncio
import json
import math
import os
import shutil
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

import aiohttp

from bench.cluster import make_cluster, write_json
from bench.delays import Bandwidth, Route, serving
from quorumcache.client import Client
from quorumcache.core.config import to_toml
from quorumcache.errors import QuorumCacheError, Unavailable
from quorumcache.gateway.http import HttpGateway
from quorumcache.net.serving.http_server import free_ports
from quorumcache.testing.temporary_record import TemporaryRecord

ROUND_TRIP_S: Final = 0.03
MB: Final = 1_000_000
#: The node that can be behind the link.
EDGE: Final = 3
ROW_S_MAX: Final = 600
#: Idle traffic is the mean of `IDLE_S`, after a wait of `SETTLING_S`.
SETTLING_S: Final = 70
IDLE_S: Final = 380
#: The same for a node that cannot recover.
WAITING_S: Final = 60


class RowError(Exception):
    """The row has no figure."""


class Site:
    """Four node processes and one link, which has no limit until `slow_down`. `stack` ends everything."""

    def __init__(self, stack: AsyncExitStack, mbit: float, peers_python: str) -> None:
        self.stack = stack
        self.up, self.down = Bandwidth(), Bandwidth()
        self._mbit = mbit
        self._peers_python = peers_python
        self._signed, self._keys, self._writer = make_cluster(1)
        self._listed = [int(node.address.rpartition(":")[2]) for node in self._signed.configuration.nodes]
        self._hidden = [port for port in free_ports(8) if port not in self._listed][:4]
        self._directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="quorumcache-bench-")))
        self._processes: dict[int, asyncio.subprocess.Process] = {}
        self._behind = ""

    async def start(self, behind: str) -> None:
        """Start the nodes. `behind` the link is a "client", the "node" n3, or a "browser" that uses a gateway."""
        self._behind = behind
        link = () if behind == "browser" else (self.up, self.down)
        routes = [Route(*ports, ROUND_TRIP_S, *link) for ports in zip(self._listed, self._hidden, strict=True)]
        if behind == "node":
            routes[EDGE] = routes[EDGE]._replace(forth=self.down, back=self.up)
        await self.stack.enter_async_context(serving(routes))
        for node in range(4):
            await self.start_node(node, is_unused=True)

    def slow_down(self) -> None:
        """Limit the link to the row's bandwidth."""
        self.up.mbit = self.down.mbit = self._mbit

    async def start_node(self, node: int, *, is_unused: bool = False) -> None:
        """Start a node. It bypasses the proxy for the peers on its own side of the link."""
        far = {EDGE} if self._behind == "node" else set()
        near = [peer for peer in range(4) if (peer in far) == (node in far)]
        command = sys.executable if node in far else self._peers_python, "-m", "quorumcache.testing.node_process"
        pipe = asyncio.subprocess.PIPE
        process = await asyncio.create_subprocess_exec(*command, stdin=pipe, stdout=pipe, cwd=self._directory)
        self._processes[node] = process
        self.stack.push_async_callback(self.kill, node)
        record = TemporaryRecord(self._directory / f"record-n{node}", self._keys[node].public)
        record.begin(is_new=is_unused)
        job = {
            "cluster": to_toml(self._signed),
            "seed": self._keys[node].seed.hex(),
            "behaviour": "honest",
            "change_s": 0,
            "bytes_max": 256 << 20,
            "storage": "sqlite",
            "data_directory": str(self._directory / f"n{node}"),
            "durability": "process",
            "record": str(record.directory),
            "port": self._hidden[node],
            "detours": [(self._listed[peer], self._hidden[peer]) for peer in near],
        }
        await self._ask(node, job)

    async def kill(self, node: int) -> None:
        """End a node's process if it runs."""
        if (process := self._processes.pop(node, None)) is not None:
            with suppress(ProcessLookupError):
                process.kill()
            await process.communicate()

    def wipe(self, node: int) -> None:
        """Delete the entries of a node that does not run."""
        shutil.rmtree(self._directory / f"n{node}")

    async def entries_count(self, node: int) -> int:
        """Return how many entries a node holds."""
        return (await self._ask(node, {"command": "status"}))["entries"]

    async def load(self, values: dict[str, bytes]) -> None:
        """Write `values` with a client of their own, so that the measured client knows nothing about the link."""
        async with Client(self._signed, key=self._writer) as client:
            for key, value in values.items():
                await client.set(key, value)

    async def load_map(self, name: str, fields: dict[str, bytes]) -> None:
        """Do `load` for the fields of a map."""
        async with Client(self._signed, key=self._writer) as client:
            for field, value in fields.items():
                await client.map_(name).set(field, value)

    async def client(self) -> Client:
        """Limit the link, and return a new client that has all its sessions."""
        self.slow_down()
        client = await self.stack.enter_async_context(Client(self._signed, key=self._writer))
        await client.get("small")
        await asyncio.sleep(1)
        return client

    async def gateway_url(self) -> str:
        """Start an HTTP gateway, and return the address of the key k0 over the link."""
        gateway = HttpGateway(await self.client(), host="127.0.0.1", port=0)
        await gateway.start()
        self.stack.push_async_callback(gateway.stop)
        (port,) = free_ports(1)
        await self.stack.enter_async_context(serving([Route(port, gateway.port, ROUND_TRIP_S, self.up, self.down)]))
        return f"http://127.0.0.1:{port}/v1/default/k0"

    async def _ask(self, node: int, message: dict[str, Any]) -> dict[str, Any]:
        process = self._processes[node]
        process.stdin.write(json.dumps(message).encode() + b"\n")
        answer = json.loads(await process.stdout.readline() or '{"error": "its process has exited"}')
        if "error" in answer:
            raise RowError(f"n{node}: {answer['error']}")
        return answer


def _values(count: int, size_bytes: int) -> dict[str, bytes]:
    return {f"k{number}": os.urandom(size_bytes) for number in range(count)}


async def _timed(call: Awaitable[object], expected: object = None) -> float:
    began_s = time.monotonic()
    result = await call
    if expected is not None and result != expected:
        raise RowError("the result is wrong")
    return time.monotonic() - began_s


async def _set(site: Site) -> float:
    client = await site.client()
    return await _timed(client.set("k0", os.urandom(3 * MB)))


async def _set_many(site: Site) -> float:
    client = await site.client()
    return await _timed(client.set_many(_values(300, 10_000)))


async def _get(site: Site) -> float:
    await site.load(values := _values(1, 3 * MB))
    client = await site.client()
    return await _timed(client.get("k0"), values["k0"])


async def _after_failure(site: Site) -> float:
    await site.load({"small": b"1", **_values(1, MB)})
    client = await site.client()

    async def read_small() -> object:
        while True:
            with suppress(Unavailable):
                return await client.get("small")
            await asyncio.sleep(0.1)

    try:
        await client.get("k0")
    except Unavailable:
        return await _timed(read_small(), b"1")
    raise RowError("the large read did not fail")


async def _returning(site: Site) -> float:
    await site.kill(EDGE)
    await site.load(values := _values(12, MB))
    return await _catch_up(site, len(values))


async def _returning_maps(site: Site) -> float:
    await site.kill(EDGE)
    for number in range(4):
        await site.load_map(f"map{number}", _values(160, 100_000))
    return await _catch_up(site, await site.entries_count(0))


async def _catch_up(site: Site, entries_count: int) -> float:
    """Start the node behind the link, and return the seconds until it has so many entries."""
    await asyncio.sleep(6)  # The writes are older than op_time then, as after a real outage.
    site.slow_down()
    await site.start_node(EDGE)
    began_s = time.monotonic()
    while await site.entries_count(EDGE) < entries_count:  # noqa: ASYNC110 - only the status tells
        await asyncio.sleep(0.25)
    return time.monotonic() - began_s


async def _empty(site: Site) -> float:
    await site.kill(EDGE)
    site.wipe(EDGE)
    return await _returning(site)


async def _beside_dead_peer(site: Site) -> float:
    """Return the Mbit/s that an empty node downloads while it waits for the report of a dead peer."""
    await site.load(_values(12, MB))
    await site.kill(EDGE)
    site.wipe(EDGE)
    await site.kill(0)
    site.slow_down()
    await site.start_node(EDGE)
    await asyncio.sleep(SETTLING_S)
    site.down.carried_bytes = 0
    await asyncio.sleep(WAITING_S)
    return site.down.carried_bytes * 8 / 1e6 / WAITING_S


async def _idle(site: Site) -> float:
    """Return the Mbit/s of the busier direction."""
    await site.load(_values(12, MB))
    site.slow_down()
    await asyncio.sleep(SETTLING_S)
    site.up.carried_bytes = site.down.carried_bytes = 0
    await asyncio.sleep(IDLE_S)
    return max(site.up.carried_bytes, site.down.carried_bytes) * 8 / 1e6 / IDLE_S


async def _download(site: Site) -> float:
    await site.load(values := _values(1, 12 * MB))
    async with aiohttp.request("GET", await site.gateway_url(), raise_for_status=True) as response:
        return await _timed(response.read(), values["k0"])


async def _upload(site: Site) -> float:
    async def body() -> AsyncIterator[bytes]:
        yield os.urandom(6 * MB)

    url = await site.gateway_url()
    began_s = time.monotonic()
    async with aiohttp.request("PUT", url, data=body(), raise_for_status=True):
        return time.monotonic() - began_s


class Row(NamedTuple):
    """One line of the table. `Site.start` explains `behind`."""

    title: str
    behind: str
    mbit: float
    run: Callable[[Site], Awaitable[float]]
    unit: str = "s"


ROWS: Final = {
    "set": Row("set of 3 MB", "client", 10, _set),
    "set-many": Row("set_many, 300 values of 10 KB", "client", 10, _set_many),
    "get": Row("get of 3 MB", "client", 1, _get),
    "after-failure": Row("small get after a failed large one", "client", 1, _after_failure),
    "returning": Row("a returning node fetches 12 MB", "node", 10, _returning),
    "returning-1": Row("a returning node fetches 12 MB", "node", 1, _returning),
    "returning-maps": Row("a returning node fetches 4 x 16 MB", "node", 10, _returning_maps),
    "dead-peer": Row("an empty node beside a dead peer", "node", 10, _beside_dead_peer, "Mbit/s"),
    "empty": Row("an empty node fetches 3 x 12 MB", "node", 1, _empty),
    "download": Row("HTTP GET of 12 MB", "browser", 1, _download),
    "upload": Row("HTTP PUT of 6 MB", "browser", 1, _upload),
    "idle": Row("an idle node with values of 1 MB", "node", 10, _idle, "Mbit/s"),
    "idle-1": Row("an idle node with values of 1 MB", "node", 1, _idle, "Mbit/s"),
    "idle-fast": Row("an idle node with values of 1 MB", "node", math.inf, _idle, "Mbit/s"),
}


async def measure(row: Row, peers_python: str) -> float:
    """Return the figure of `row`, from a cluster of its own."""
    async with AsyncExitStack() as stack, asyncio.timeout(ROW_S_MAX):
        site = Site(stack, row.mbit, peers_python)
        await site.start(row.behind)
        return await row.run(site)


def main() -> int:
    """Measure and print the rows. Return 1 if one has failed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--only", type=lambda text: text.split(","), default=list(ROWS), metavar="ROW,ROW", help=", ".join(ROWS)
    )
    parser.add_argument(
        "--peers-python",
        default=sys.executable,
        metavar="PATH",
        help="a Python with another release of quorumcache, for all nodes that are not behind the link",
    )
    parser.add_argument("--json", type=Path, metavar="PATH", help="also write the results to this file")
    options = parser.parse_args()
    if unknown := set(options.only) - set(ROWS):
        parser.error(f"unknown: {', '.join(sorted(unknown))}; choose from {', '.join(ROWS)}")
    if (python := shutil.which(options.peers_python)) is None:
        parser.error(f"--peers-python: there is no program {options.peers_python}")

    figures: dict[str, float | None] = {}
    for name in options.only:
        row = ROWS[name]
        print(f"{name:15}{row.title:36}at {row.mbit:>3g} Mbit/s: ", end="", flush=True)
        try:
            figures[name] = asyncio.run(measure(row, str(Path(python).absolute())))
            print(f"{figures[name]:.3g} {row.unit}", flush=True)
        except (RowError, QuorumCacheError, aiohttp.ClientError, TimeoutError) as error:
            figures[name] = None
            print(f"failed: {str(error) or 'it did not end in time'}", flush=True)
        write_json(options.json, figures)
    return int(None in figures.values())


if __name__ == "__main__":
    sys.exit(main())
