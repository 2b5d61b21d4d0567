"""Measures what copies gain with keys that are rarely written, and what they cost with other keys.

- python: operations a second of `client.near()`, divided by those of the client itself.
- gateway: GETs a second under redis-benchmark, divided by those of a gateway without copies, or of redis-server.

The keys are of three kinds. Nobody writes the *steady* ones. Another process writes the *busy* ones all the time. Of
the *cold* ones, there are too many to read any of them twice while it has a copy.

The two sides of a ratio take turns, and the median of all rounds counts. Needs redis-server and redis-benchmark.

    python -m bench copies [--only python,gateway] [--keys steady,busy,cold] [--rounds 5] [--seconds S] [--json PATH]
"""

from __future__ import annotations

import asyncio
import itertools
import multiprocessing
import shutil
import sys
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from multiprocessing.synchronize import Event
from pathlib import Path
from typing import Any, Final

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from bench.cluster import arguments, run_loop, running_cluster
from bench.gateway import CONNECTIONS, KEYS, benchmark, running_gateway, running_redis
from bench.ratios import Row, compare
from quorumcache.client import Client, SyncClient
from quorumcache.core.config import SignedConfiguration
from quorumcache.wire.keys import SigningKey

PARTS: Final = ("python", "gateway")
#: How many keys of each kind Python reads, and how many redis-benchmark reads. Keys beyond `KEYS` are missing.
COUNTS: Final = {"steady": (256, KEYS), "busy": (64, 64), "cold": (KEYS, 100_000_000)}
NEAR_ENTRIES: Final = 1000
VALUE: Final = bytes(128)
#: Pipeline -> the goal beside redis-server.
REDIS_GOALS: Final = {1: 0.35, 16: 0.2}
SLOWEST: Final = 0.9


def keys_of(count: int) -> list[str]:
    """Return the keys that redis-benchmark uses with `-r count`."""
    return [f"key:{number:012}" for number in range(count)]


def _keep_writing(signed: SignedConfiguration, seed: bytes, namespace: str, began: Event, stop: Event) -> None:
    with SyncClient(signed, key=SigningKey(seed), namespace=namespace) as client:
        while not stop.is_set():
            client.set_many(dict.fromkeys(keys_of(COUNTS["busy"][0]), VALUE))
            began.set()


@contextmanager
def writing(signed: SignedConfiguration, writer: SigningKey, namespace: str) -> Iterator[None]:
    """Write the busy keys in another process, until the block ends."""
    context = multiprocessing.get_context("spawn")
    began, stop = context.Event(), context.Event()
    process = context.Process(target=_keep_writing, args=(signed, writer.seed, namespace, began, stop), daemon=True)
    process.start()
    try:
        if not began.wait(30):
            raise RuntimeError(f"the writer did not start (exit code {process.exitcode})")
        yield
    finally:
        stop.set()
        process.join(10)


async def rate(call: Callable[[Any], Any], arguments_: Iterator[Any], tasks: int, seconds: float) -> float:
    """Return the calls a second. With 0 tasks, `call` blocks."""
    began_s, count = time.perf_counter(), 0

    async def task() -> None:
        nonlocal count
        while time.perf_counter() < began_s + seconds:
            result = call(next(arguments_))
            if tasks:
                await result
            count += 1

    await asyncio.gather(*[task() for _ in range(tasks or 1)])
    return count / (time.perf_counter() - began_s)


async def python_rows(client: Client, blocking: SyncClient, kind: str, seconds: float) -> AsyncIterator[Row]:
    """Yield the comparisons of near caches with their clients."""
    keys = keys_of(COUNTS[kind][0])
    many = [keys[at : at + 64] for at in range(0, len(keys) - 63, 64)]
    for name, owner, method, inputs, tasks in (
        ("get, 1 task", client, "get", keys, 1),
        ("get, 64 tasks", client, "get", keys, 64),
        ("get_many 64", client, "get_many", many, 1),
        ("blocking get", blocking, "get", keys, 0),
    ):
        readers = owner.near(entries_max=NEAR_ENTRIES), owner
        sides = (partial(rate, getattr(each, method), itertools.cycle(inputs), tasks, seconds) for each in readers)
        yield Row(f"{kind}: {name}", *sides, SLOWEST)


def gets(port: int, pipeline: int, count: int, seconds: float) -> Callable[[], Any]:
    """Return a measurement of GETs a second. Each run sets the number of requests so that the next takes `seconds`."""
    requests = least = max(2000, 4 * CONNECTIONS * pipeline)

    async def measure() -> float:
        nonlocal requests
        per_s = await asyncio.to_thread(benchmark, port, "get", pipeline, requests, count)
        requests = max(least, round(min(per_s, 2e6) * seconds))
        return per_s

    return measure


async def gateway_rows(signed: SignedConfiguration, writer: SigningKey, options: Any) -> AsyncIterator[Row]:
    """Yield the comparisons of a gateway's default database."""
    with (
        running_gateway(signed, writer) as (port, _),
        running_gateway(signed, writer, copies_bytes_max=0) as (plain_port, _),
        running_redis() as redis_port,
    ):
        await asyncio.to_thread(benchmark, redis_port, "set", 16, 20 * KEYS)
        await asyncio.to_thread(benchmark, port, "get", 16, 5 * KEYS)
        for kind in options.keys:
            with ExitStack() as stack:
                if kind == "busy":
                    stack.enter_context(writing(signed, writer, "exact"))
                for pipeline, goal in REDIS_GOALS.items():
                    ours, plain, redis = (
                        gets(each, pipeline, COUNTS[kind][1], options.seconds)
                        for each in (port, plain_port, redis_port)
                    )
                    if kind == "steady":
                        yield Row(f"{kind}: GET/s to Redis, P {pipeline}", ours, redis, goal)
                    yield Row(f"{kind}: GET/s, P {pipeline}", ours, plain, SLOWEST)


async def rows(options: Any) -> AsyncIterator[Row]:
    """Yield the comparisons that `options` asks for. Measure each row before you ask for the next."""
    with running_cluster(tls=options.tls) as (signed, writer, _):
        async with await Client.connect(signed, key=writer) as client:
            if "python" in options.only:
                await client.set_many(dict.fromkeys(keys_of(KEYS), VALUE))
                for kind in options.keys:
                    with SyncClient(signed, key=writer) as blocking, ExitStack() as stack:
                        if kind == "busy":
                            stack.enter_context(writing(signed, writer, client.namespace_name))
                        async for row in python_rows(client, blocking, kind, options.seconds):
                            yield row
            if "gateway" in options.only:
                await client.namespace("exact").set_many(dict.fromkeys(keys_of(KEYS), VALUE))
                async for row in gateway_rows(signed, writer, options):
                    yield row


def main() -> None:
    """Check the options, and run the comparisons."""
    parser = arguments("Measure what copies gain and cost.")
    parser.set_defaults(seconds=0.5)
    parser.add_argument("--only", type=lambda text: text.split(","), default=PARTS, metavar=",".join(PARTS))
    parser.add_argument("--keys", type=lambda text: text.split(","), default=[*COUNTS], metavar=",".join(COUNTS))
    parser.add_argument("--rounds", type=int, default=5, help="how often the two sides take turns")
    options = parser.parse_args()
    if unknown := (set(options.only) - set(PARTS)) | (set(options.keys) - set(COUNTS)):
        parser.error(f"unknown: {', '.join(sorted(unknown))}; see --help")
    if options.rounds < 1 or options.seconds <= 0:
        parser.error("--rounds and --seconds must be above 0")
    if "gateway" in options.only and not all(map(shutil.which, ("redis-server", "redis-benchmark", "redis-cli"))):
        parser.error("Redis is not installed. On Debian: apt-get install redis-server redis-tools")
    run_loop(compare(rows(options), options.rounds, options.json))


if __name__ == "__main__":
    main()
