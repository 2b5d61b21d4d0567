"""Measures a hit of a cached function whose result has 1 kB, 1 MB or 30 MB, beside three other caches.

The result is an array in a dict. The function has a tag, `trust`, and the serializer "data". redis-py, joblib.Memory
and diskcache use pickle, and the last two a local directory. Each figure is the median time of a call, on four nodes.

    python -m bench results [--no-tls] [--json PATH]
"""

import asyncio
import pickle
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from statistics import median

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

import diskcache
import joblib
import numpy
import redis

from bench.cluster import arguments, run_loop, running_cluster, write_json
from bench.peers import running, running_agent, until_it_answers
from quorumcache.client import Client, SyncClient
from quorumcache.core.config import SignedConfiguration
from quorumcache.net.serving.http_server import free_ports
from quorumcache.wire.keys import SigningKey

#: The size of a result in bytes -> the calls to measure.
SIZES = {1000: 300, 1_000_000: 50, 30_000_000: 9}


_NAMES = ("async", "blocking", "agent", "redis", "joblib", "diskcache")


def result_of(size: int) -> dict[str, object]:
    return {"weights": numpy.random.default_rng(size).random(size // 8), "loss": float("nan")}


def blocking_s(call: Callable[[], object], count: int) -> float:
    """Return the median time of a call."""
    times = []
    for _ in range(count):
        began_s = time.perf_counter()
        call()
        times.append(time.perf_counter() - began_s)
    return median(times)


async def awaited_s(call: Callable[[], Awaitable[object]], count: int) -> float:
    """Return the median time of an async call."""
    times = []
    for _ in range(count):
        began_s = time.perf_counter()
        await call()
        times.append(time.perf_counter() - began_s)
    return median(times)


async def measure(signed: SignedConfiguration, writer: SigningKey, place: str, port: int) -> dict[str, float]:
    """Print the table, and return its figures."""
    figures = {}
    peer = redis.Redis("127.0.0.1", port)
    await until_it_answers("redis-server", partial(asyncio.to_thread, peer.ping), redis.ConnectionError)
    print("| result | `Client` | `SyncClient` | through an agent | redis-py | joblib.Memory | diskcache |")
    print("|--:" * 7 + "|")
    disk = diskcache.Cache(f"{place}/diskcache")
    on_disk = [joblib.Memory(f"{place}/joblib", verbose=0).cache(result_of), disk.memoize()(result_of)]
    async with running_agent(signed, writer, place) as agent, Client(signed, key=writer) as client:
        with disk, peer, SyncClient(signed, key=writer) as blocking, SyncClient(agent=agent) as worker:
            clients = (client, blocking, worker)
            options = {"serializer": "data", "tags": ["model"], "trust": ["bench"]}
            first, *others = (each.cached(result_of, **options) for each in clients)
            for size, count in SIZES.items():
                peer.set("result", pickle.dumps(await first(size), protocol=5))
                calls = [*(partial(each, size) for each in others), lambda: pickle.loads(peer.get("result"))]
                await first.proof(size)  # It waits for the store.
                for each in on_disk:
                    each(size)
                    calls.append(partial(each, size))
                times_s = [await awaited_s(partial(first, size), count)]
                times_s += [await asyncio.to_thread(blocking_s, call, count) for call in calls]
                print(
                    f"| {size:,} bytes | " + " | ".join(f"{each * 1e3:,.2f} ms" for each in times_s) + " |", flush=True
                )
                names = (f"{name}_s_{size}" for name in _NAMES)
                figures.update(zip(names, times_s, strict=True))
            if [each.counts["misses"] for each in clients] != [len(SIZES), 0, 0]:
                raise SystemExit("some calls were no hits, so the figures are wrong")
    return figures


def main() -> None:
    given = arguments(__doc__).parse_args()
    (port,) = free_ports(1)
    server = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", ""]
    with (
        running_cluster(tls=given.tls) as (signed, writer, _),
        running(server),
        tempfile.TemporaryDirectory() as place,
    ):
        write_json(given.json, run_loop(measure(signed, writer, place, port)))


if __name__ == "__main__":
    main()
