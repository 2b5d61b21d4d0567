"""Starts a gateway and a Redis server, and runs redis-benchmark against either."""

import asyncio
import csv
import io
import multiprocessing
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from multiprocessing.connection import Connection
from typing import Any

from bench.cluster import free_ports, run_loop
from quorumcache.client import Client
from quorumcache.core.config import SignedConfiguration
from quorumcache.gateway.redis import RedisGateway, Settings
from quorumcache.node.garbage_collection import collect_seldom, freeze_existing_objects
from quorumcache.redis_store.database import DatabaseNames
from quorumcache.wire.keys import SigningKey

CONNECTIONS = 50
KEYS = 10_000


def _gateway_process(signed: SignedConfiguration, seed: bytes, settings: Settings, pipe: Connection) -> None:
    async def main() -> None:
        collect_seldom()
        async with await Client.connect(signed, key=SigningKey(seed)) as client:
            gateway = RedisGateway(client, settings)
            await gateway.start()
            freeze_existing_objects()
            pipe.send(gateway.port)
            await asyncio.get_running_loop().run_in_executor(None, pipe.recv)
            await gateway.stop()

    run_loop(main())


@contextmanager
def running_gateway(
    signed: SignedConfiguration, writer: SigningKey, *names: str, **more: Any
) -> Iterator[tuple[int, int]]:
    """Run a gateway in its own process. Yields its port and the process id.

    `names` are the namespaces of its database. Without any, the gateway has its default databases. `more` has
    further `Settings`.
    """
    settings = Settings(port=0, databases={0: DatabaseNames(*names)} if names else {}, **more)
    context = multiprocessing.get_context("spawn")
    ours, theirs = context.Pipe()
    process = context.Process(target=_gateway_process, args=(signed, writer.seed, settings, theirs))
    process.start()
    theirs.close()  # Otherwise `recv` would wait for ever if the gateway fails.
    assert process.pid is not None
    try:
        yield ours.recv(), process.pid
    finally:
        ours.send(None)
        process.join(10)
        process.kill()


@contextmanager
def running_redis() -> Iterator[int]:
    """Run a redis-server that stores nothing on disk. Yields its port."""
    (port,) = free_ports(1)
    with tempfile.TemporaryDirectory() as directory:
        options = ["--port", str(port), "--bind", "127.0.0.1", "--save", "", "--appendonly", "no", "--dir", directory]
        process = subprocess.Popen(["redis-server", *options], stdout=subprocess.DEVNULL)
        try:
            for _ in range(100):
                if (
                    subprocess.run(["redis-cli", "-p", str(port), "ping"], capture_output=True, check=False).stdout
                    == b"PONG\n"
                ):
                    break
                time.sleep(0.05)
            yield port
        finally:
            process.terminate()
            process.wait(10)


def benchmark(port: int, test: str, pipeline: int, requests: int, keys: int = KEYS) -> float:
    """Return the requests a second of one test."""
    said = subprocess.run(
        [
            *("redis-benchmark", "-p", str(port), "-c", str(CONNECTIONS), "-P", str(pipeline), "-n", str(requests)),
            *("-r", str(keys), "-d", "128", "-t", test, "--csv"),
        ],
        capture_output=True,
        text=True,
        check=True,
    ).stdout
    rows = [row for row in csv.reader(io.StringIO(said)) if len(row) > 1 and row[0] != "test"]
    assert rows, said
    return float(rows[-1][1])
