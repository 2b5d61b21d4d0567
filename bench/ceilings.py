"""Measures how fast one task could read and write over aiohttp, if nodes did nothing but answer, verify and sign.

Three *empty nodes* answer over aiohttp and TLS, as real nodes do. They decode nothing and store nothing.

- get: the client asks the three nodes, and waits for their answers.
- set, one round: the client signs, and each node verifies that. This makes no certificate, so it is not a safe write.
- set, two rounds: each node also signs a grant. In a second round, it verifies the grants of the other two.

Each rate is divided by that of redis-py (asyncio) with one Redis server without TLS, as in ratios.py. Needs
redis-server.

    python -m bench ceilings [--rounds 5] [--seconds S] [--json PATH]
"""

from __future__ import annotations

import argparse
import asyncio
import multiprocessing
import shutil
import signal
import sys
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Final

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

import aiohttp
from aiohttp import web

from bench.cluster import free_ports, run_loop
from bench.hotpath import VALUE
from bench.peers import redis_pair, until_it_answers
from bench.ratios import CLIENT_GOALS, Row, client_rate, compare
from quorumcache.net.tls import certificate_of, server_context
from quorumcache.wire.keys import SigningKey, verify

NODES: Final = 3
KEY: Final = SigningKey(bytes(32))
SIGNATURE: Final = KEY.sign(VALUE)


async def _session(request: web.Request) -> web.WebSocketResponse:
    """Answer each message with a value. The message's two bytes say how often to verify and to sign before."""
    websocket = web.WebSocketResponse(compress=False)
    await websocket.prepare(request)
    async for message in websocket:
        verifications, signatures = message.data
        for _ in range(verifications):
            verify(KEY.public, VALUE, SIGNATURE)
        for _ in range(signatures):
            KEY.sign(VALUE)
        await websocket.send_bytes(VALUE)
    return websocket


def _node_process(port: int) -> None:
    async def serve() -> None:
        application = web.Application()
        application.router.add_get("/", _session)
        runner = web.AppRunner(application)
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", port, ssl_context=server_context(KEY, certificate_of(KEY))).start()
        await asyncio.Event().wait()

    signal.signal(signal.SIGINT, signal.SIG_IGN)  # After Ctrl-C, the parent ends this process.
    run_loop(serve())


class EmptyClient:
    """The operations of one task."""

    def __init__(self) -> None:
        self.websockets: list[aiohttp.ClientWebSocketResponse] = []

    async def get(self, key: str) -> None:
        await self._round(verifications=0, signatures=0)

    async def set_in_one_round(self, key: str) -> None:
        KEY.sign(VALUE)
        await self._round(verifications=1, signatures=0)

    async def set_in_two_rounds(self, key: str) -> None:
        KEY.sign(VALUE)
        await self._round(verifications=1, signatures=1)
        await self._round(verifications=NODES - 1, signatures=0)

    async def _round(self, *, verifications: int, signatures: int) -> None:
        for websocket in self.websockets:
            await websocket.send_bytes(bytes((verifications, signatures)))
        for websocket in self.websockets:
            await websocket.receive_bytes()


@asynccontextmanager
async def empty_cluster() -> AsyncIterator[EmptyClient]:
    """Start the empty nodes, and connect a client to them."""
    client = EmptyClient()
    async with aiohttp.ClientSession() as http, AsyncExitStack() as stack:

        async def connect(port: int) -> None:
            websocket = http.ws_connect(f"https://127.0.0.1:{port}/", ssl=False)  # TLS, with any certificate.
            client.websockets.append(await stack.enter_async_context(websocket))

        for port in free_ports(NODES):
            process = multiprocessing.get_context("spawn").Process(target=_node_process, args=(port,), daemon=True)
            process.start()
            stack.callback(process.kill)
            await until_it_answers("an empty node", partial(connect, port), aiohttp.ClientConnectorError)
        yield client


async def rows(seconds: float) -> AsyncIterator[Row]:
    """Yield the comparisons with redis-py."""
    goals = {name: goal for name, tasks, goal in CLIENT_GOALS if tasks == 1}
    async with empty_cluster() as client, redis_pair() as (get, put):
        for name, ours, peer, goal in (
            ("get/s", client.get, get, goals["get"]),
            ("set/s, one round", client.set_in_one_round, put, goals["set"]),
            ("set/s, two rounds", client.set_in_two_rounds, put, goals["set"]),
        ):
            yield Row(name, partial(client_rate, ours, 1, seconds), partial(client_rate, peer, 1, seconds), goal)


def main() -> None:
    """Check the options, and run the comparisons."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", type=Path, metavar="PATH", help="also write the results to this file")
    parser.add_argument("--seconds", type=float, default=1.0, metavar="S", help="the duration of each measurement")
    parser.add_argument("--rounds", type=int, default=5, help="how often the two sides take turns")
    options = parser.parse_args()
    if options.rounds < 1 or options.seconds <= 0:
        parser.error("--rounds and --seconds must be above 0")
    if not shutil.which("redis-server"):
        parser.error("Redis is not installed. On Debian: apt-get install redis-server")
    run_loop(compare(rows(options.seconds), options.rounds, options.json))


if __name__ == "__main__":
    main()
