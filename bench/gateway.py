"""Compares the Redis gateway with a real Redis server, both under redis-benchmark.

There are four node processes and a gateway process, all on loopback. redis-benchmark uses 50 connections, pipelines of
1 and 16 commands, and 10,000 keys. For sets and hashes, it uses only one key. Increments run in an exact database, the
other tests in a plain one unless `--exact` is given.

The table has the requests a second of both, their ratio, and the processor time of the gateway and of all nodes for
each request. Needs redis-benchmark and redis-server (Debian packages: redis-tools, redis-server).

    python -m bench gateway [--requests N] [--tests set,get,...] [--exact] [--no-tls] [--json PATH]
"""

from __future__ import annotations

import argparse
import asyncio
import csv
import io
import multiprocessing
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from bench.cluster import free_ports, processor_s, run_loop, running_cluster, write_json
from quorumcache.client import Client
from quorumcache.core.config import SignedConfiguration
from quorumcache.gateway.redis import RedisGateway, Settings
from quorumcache.node.garbage_collection import collect_seldom, freeze_existing_objects
from quorumcache.redis_store.database import DatabaseNames
from quorumcache.wire.keys import SigningKey

TESTS = "set,get,incr,sadd,hset,mset"
#: The tests that need an exact database. A gateway's default databases are exact.
EXACT_TESTS = ("incr",)
CONNECTIONS = 50
PIPELINES = (1, 16)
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


def main() -> None:
    """Run all tests, and print a table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--requests", type=int, default=20_000, help="the number of requests in each test of the gateway"
    )
    parser.add_argument("--tests", default=TESTS)
    parser.add_argument("--strings-only", action="store_true", help="use a plain database with strings only")
    parser.add_argument("--exact", action="store_true", help="run all tests in an exact database, not only incr")
    parser.add_argument(
        "--no-tls", action="store_true", help="use sessions without TLS between the gateway and the nodes"
    )
    parser.add_argument("--json", type=Path, default=None)
    options = parser.parse_args()
    missing = [name for name in ("redis-benchmark", "redis-server", "redis-cli") if shutil.which(name) is None]
    if missing:
        sys.exit(f"{', '.join(missing)} not found: apt-get install redis-tools redis-server")
    figures: dict[str, float | int | str] = {}
    tests: list[str] = options.tests.split(",")
    exact_tests = tests if options.exact else EXACT_TESTS
    collections = () if options.strings_only else ("maps", "sets")
    with running_cluster(tls=not options.no_tls) as (signed, writer, nodes):
        time.sleep(1)
        with (
            running_gateway(signed, writer, "default", *collections) as plain,
            running_gateway(signed, writer) as exact,
            running_redis() as redis_port,
        ):
            print(f"{'':6}{'P':>4}{'gateway/s':>12}{'redis/s':>12}{'ratio':>8}{'us gateway':>12}{'us nodes':>10}")
            for test in tests:
                port, pid = exact if test in exact_tests else plain
                for pipeline in PIPELINES:
                    benchmark(port, test, pipeline, max(500, options.requests // 20))
                    before = processor_s([pid]), processor_s(nodes)
                    ours = benchmark(port, test, pipeline, options.requests)
                    spent = processor_s([pid]) - before[0], processor_s(nodes) - before[1]
                    theirs = benchmark(redis_port, test, pipeline, 10 * options.requests)
                    each = [round(1e6 * seconds / options.requests, 1) for seconds in spent]
                    row = f"{test:6}{pipeline:>4}{ours:>12,.0f}{theirs:>12,.0f}{ours / theirs:>8.1%}"
                    print(f"{row}{each[0]:>12}{each[1]:>10}", flush=True)
                    name = f"{test}_p{pipeline}"
                    figures[f"{name}_per_s"] = round(ours)
                    figures[f"{name}_redis_per_s"] = round(theirs)
                    figures[f"{name}_ratio"] = round(ours / theirs, 4)
                    figures[f"{name}_gateway_us"], figures[f"{name}_nodes_us"] = each
    if options.json is not None:
        write_json(options.json, figures)


if __name__ == "__main__":
    main()
