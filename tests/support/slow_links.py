"""Puts the clients or nodes of a `LocalCluster` behind the proxy of the benchmarks, on virtual time."""

import asyncio
import os
import socket
import time
from collections.abc import AsyncIterator, Awaitable, Sequence
from contextlib import asynccontextmanager
from contextvars import ContextVar
from typing import Any
from unittest import mock

from bench.delays import Bandwidth, Route, serving
from quorumcache.client import Client
from quorumcache.errors import QuorumCacheError
from quorumcache.net.serving.http_server import free_ports
from quorumcache.testing import LocalCluster

_DETOURS: ContextVar[dict[int, int]] = ContextVar("detours")


class Wire:
    """Both directions of a link."""

    def __init__(self, mbit: float, round_trip_s: float = 0.03) -> None:
        self.up, self.down = Bandwidth(mbit), Bandwidth(mbit)
        self.round_trip_s = round_trip_s

    def cut(self) -> None:
        self.up.mbit = self.down.mbit = 1e-9


@asynccontextmanager
async def behind(cluster: LocalCluster, wires: Sequence[Wire], *, with_clients: bool = False) -> AsyncIterator[None]:
    """Let the nodes that start in this block reach node i over `wires[i]`. `with_clients` needs `stay_near`."""
    ports = [int(node.address.rpartition(":")[2]) for node in cluster.configuration.nodes]
    free = [port for port in free_ports(2 * len(ports)) if port not in ports]
    routes = [Route(free[i], ports[i], wire.round_trip_s, wire.up, wire.down) for i, wire in enumerate(wires)]
    detours = {route.target_port: route.port for route in routes}
    default = detours if with_clients else {}  # Clients connect in an empty context.
    loop = asyncio.get_running_loop()
    connect = loop.sock_connect

    async def detour(sock: socket.socket, address: tuple[str, int]) -> None:
        await connect(sock, (address[0], _DETOURS.get(default).get(address[1], address[1])))

    async with serving(routes):
        token = _DETOURS.set(detours)
        try:
            with mock.patch.object(loop, "sock_connect", detour):
                yield
        finally:
            _DETOURS.reset(token)


def stay_near() -> None:
    """Let the nodes and proxies that this task starts connect directly, despite a later `with_clients`."""
    _DETOURS.set({})


async def load(cluster: LocalCluster, values: dict[str, bytes]) -> None:
    async with await cluster.client() as client:
        await client.set_many(values)


@asynccontextmanager
async def far_client(
    wires: Sequence[Wire], values: dict[str, bytes] | None = None, **options: Any
) -> AsyncIterator[Client]:
    """Yield a client behind `wires`. Its cluster has `options`, the key "small", and `values`."""
    stay_near()
    async with LocalCluster(tls=False, **options) as cluster:
        await load(cluster, {"small": b"1", **(values or {})})
        async with behind(cluster, wires, with_clients=True), await cluster.client() as client:
            await asyncio.sleep(1)
            assert await client.get("small") == b"1"
            await asyncio.sleep(1)
            yield client


def values_of(count: int, size_bytes: int) -> dict[str, bytes]:
    return {f"k{number}": os.urandom(size_bytes) for number in range(count)}


async def seconds_of(call: Awaitable[object]) -> float:
    began_s = time.monotonic()
    await call
    return time.monotonic() - began_s


async def error_of(call: Awaitable[object]) -> QuorumCacheError:
    try:
        await call
    except QuorumCacheError as error:
        return error
    raise AssertionError("the call has succeeded")
