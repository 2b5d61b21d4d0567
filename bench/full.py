"""Measures the default database of a gateway when the nodes are full. Needs Linux, and redis-server for `hits`.

- `writes`: 32 connections set new keys without a pause. Prints the rate before and after the nodes are full, and the
  longest `SET`.
- `bytes`: the memory of a node for each key that they set.
- `hits`: replays a trace. Each miss is followed by a `SET`. Redis with `allkeys-lru` gets room for as many keys.
- `memory`: sets new keys at a fixed rate, and prints the nodes' resident memory as time passes.

    python -m bench full writes [--size BYTES] [--seconds S]
    python -m bench full bytes [--size BYTES]
    python -m bench full hits TRACE [--mib N] [--requests N]
    python -m bench full memory [--rate N] [--seconds S]
"""

import argparse
import asyncio
import itertools
import sys
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, Final, NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from redis.asyncio import Redis

from bench.cluster import processor_s, run_loop, write_json
from bench.gateway import running_gateway, running_redis
from bench.memory import resident_bytes
from quorumcache.cli.trace import read_trace
from quorumcache.core.node.state import NodeLimits
from quorumcache.files.founding import NAMESPACES
from quorumcache.testing import LocalCluster

CONNECTIONS: Final = 32
#: Nodes keep a tombstone for 19 s. A cache that has been full for longer is in its steady state.
STEADY_S: Final = 22.0


class Cache(NamedTuple):
    """A gateway and its nodes. `gateway` and `nodes` are the ids of their processes."""

    cluster: LocalCluster
    port: int
    gateway: int
    nodes: list[int]

    async def status(self) -> dict[str, Any]:
        """Return the status of the first node."""
        return await self.cluster.status(0)

    async def evicted_count(self) -> int:
        """Return how many keys the gateway has evicted."""
        async with Redis(port=self.port) as client:
            return int((await client.info("stats"))["evicted_keys"])


@asynccontextmanager
async def running_cache(mib: float, storage: str) -> AsyncIterator[Cache]:
    """Run four nodes of `mib` MiB with the settings of `quorumcache init`, and a gateway with its default databases."""
    bytes_max = NodeLimits.within(round(mib * (1 << 20))).bytes_max
    async with LocalCluster(
        processes=True, namespaces=NAMESPACES[1:], max_skew=1, shards=1024, bytes_max=bytes_max, storage=storage
    ) as cluster:
        with running_gateway(cluster.signed, cluster.writers["default"], maxmemory_policy="allkeys-lru") as (
            port,
            gateway,
        ):
            yield Cache(cluster, port, gateway, [cluster.pid(number) for number in range(4)])


class Writers:
    """Connections that set new keys, one at a time each. `times_s` has the duration of each `SET`."""

    def __init__(self, port: int, size: int) -> None:
        self._port = port
        self._value = bytes(size)
        self._numbers = itertools.count()
        self.times_s: list[float] = []

    async def run(self, *, count: int = sys.maxsize, seconds: float = 1e9, rate: float = 1e9) -> float:
        """Set keys until one of the limits is reached, and return the `SET`s a second. Exit at an error reply."""
        began_s, before, turns = time.monotonic(), len(self.times_s), iter(range(count))

        async def connection() -> None:
            reader, writer = await asyncio.open_connection("127.0.0.1", self._port)
            for turn in turns:
                # With a rate, all connections write at the same moment, as they do under load.
                if (pause_s := began_s + (turn - turn % CONNECTIONS) / rate - time.monotonic()) > 0:
                    await asyncio.sleep(pause_s)
                if (sent_s := time.monotonic()) > began_s + seconds:
                    break
                parts = (next(self._numbers), len(self._value), self._value)
                writer.write(b"*3\r\n$3\r\nSET\r\n$16\r\nkey:%012d\r\n$%d\r\n%b\r\n" % parts)
                if (reply := await reader.readline()) != b"+OK\r\n":
                    raise SystemExit(f"a SET has failed: {reply!r}")
                self.times_s.append(time.monotonic() - sent_s)
            writer.close()

        await asyncio.gather(*(connection() for _ in range(CONNECTIONS)))
        return (len(self.times_s) - before) / (time.monotonic() - began_s)


async def writes(cache: Cache, size: int, seconds: float) -> dict[str, float]:
    """Fill the cache, and go on writing."""
    writers, processes = Writers(cache.port, size), [cache.gateway, *cache.nodes]
    await writers.run(count=320)
    status = await cache.status()
    each_bytes, spent_s = status["bytes_used"] / status["entries"], processor_s(processes)
    count = int(0.85 * status["bytes_max"] / each_bytes) - 320
    before = await writers.run(count=count)
    before_us = (processor_s(processes) - spent_s) * 1e6 / count
    if await cache.evicted_count():
        raise SystemExit("the gateway has evicted keys before the nodes were full")
    await writers.run(seconds=STEADY_S)
    spent_s, count = processor_s(processes), len(writers.times_s)
    after = await writers.run(seconds=seconds)
    return {
        "SETs a second before": before,
        "SETs a second when full": after,
        "ratio": after / before,
        "processor time of a SET before, us": before_us,
        "processor time of a SET when full, us": (processor_s(processes) - spent_s)
        * 1e6
        / (len(writers.times_s) - count),
        "longest SET, s": max(writers.times_s),
        "keys at the end": len(writers.times_s) - await cache.evicted_count(),
        "tombstones at the end": (await cache.status())["entries"] - len(writers.times_s) + await cache.evicted_count(),
    }


async def bytes_of_keys(cache: Cache, size: int, count: int) -> dict[str, float]:
    """Return the growth of a node for each key. The first keys fill the node's buffers and caches, and do not count."""
    writers = Writers(cache.port, size)
    await writers.run(count=17_000)
    counted, resident = (await cache.status())["bytes_used"], sum(map(resident_bytes, cache.nodes))
    await writers.run(count=count)
    return {
        "counted bytes for each key": ((await cache.status())["bytes_used"] - counted) / count,
        "resident bytes for each key": (sum(map(resident_bytes, cache.nodes)) - resident) / len(cache.nodes) / count,
    }


async def memory(cache: Cache, size: int, rate: float, seconds: float) -> dict[str, float]:
    """Write at `rate`, and return the highest resident memory of the nodes in MiB after each tenth of the time."""
    writers, figures = Writers(cache.port, size), dict[str, float]()
    for tenth in range(11):
        if tenth:
            await writers.run(seconds=seconds / 10, rate=rate)
        name, mib = f"MiB after {tenth * seconds / 10:.0f} s", max(map(resident_bytes, cache.nodes)) / (1 << 20)
        figures[name] = mib
        print(f"{name}: {mib:.1f}, with {await cache.evicted_count():,} keys evicted", file=sys.stderr, flush=True)
    return figures | {"SETs": len(writers.times_s), "longest SET, s": max(writers.times_s)}


async def replay(port: int, requests: Sequence[tuple[str, int]]) -> tuple[float, float]:
    """Return the hit ratio, and the mean number of keys in the cache after its first eviction.

    The requests go in steps of `CONNECTIONS`, as a pipeline of `GET`s and then the `SET`s of its misses.
    """
    hits, sets, counts = 0, 0, []
    async with Redis(port=port, socket_timeout=None) as client:
        for step, at in enumerate(range(0, len(requests), CONNECTIONS)):
            some = requests[at : at + CONNECTIONS]
            gets = client.pipeline(transaction=False)
            for key, _ in some:
                gets.get(key)
            missed = {key: size for (key, size), value in zip(some, await gets.execute(), strict=True) if value is None}
            hits, sets = hits + len(some) - len(missed), sets + len(missed)
            pipeline = client.pipeline(transaction=False)
            for key, size in missed.items():
                pipeline.set(key, bytes(size))
            await pipeline.execute()
            if step % 16 == 0 and (evicted := (await client.info("stats"))["evicted_keys"]):
                counts.append(sets - evicted)
    if not counts:
        raise SystemExit("the trace does not fill the cache: give fewer --mib or more --requests")
    return hits / len(requests), sum(counts) / len(counts)


async def replay_in_redis(port: int, requests: Sequence[tuple[str, int]], keys_count: float) -> tuple[float, float]:
    """Do the same as `replay`, with a `maxmemory` that gives Redis about `keys_count` keys."""
    async with Redis(port=port) as client:
        await client.config_set("maxmemory-policy", "allkeys-lru")
        # Redis's own buffers count against `maxmemory`, so correct the limit until the number of keys is right.
        each_bytes = 100 + requests[0][1]
        limit = (await client.info("memory"))["used_memory"] + keys_count * each_bytes
        for _ in range(6):
            await client.flushall()
            await client.config_resetstat()
            await client.config_set("maxmemory", round(limit))
            ratio, count = await replay(port, requests)
            if abs(count / keys_count - 1) < 0.02:
                return ratio, count
            limit += (keys_count - count) * each_bytes
    raise SystemExit(f"no maxmemory gives Redis about {keys_count:.0f} keys")


async def hits(cache: Cache, path: Path, size: int, requests_max: int | None) -> dict[str, float]:
    """Replay a trace with values of one size, in the cache and in Redis."""
    requests = [(request.key, size) for request in itertools.islice(read_trace(path), requests_max)]
    ratio, count = await replay(cache.port, requests)
    with running_redis() as port:
        redis_ratio, redis_count = await replay_in_redis(port, requests, count)
    return {"hits, %": 100 * ratio, "keys": count, "hits in Redis, %": 100 * redis_ratio, "keys in Redis": redis_count}


async def measure(options: argparse.Namespace) -> dict[str, float]:
    """Run the chosen measurement in a new cache."""
    async with running_cache(1024 if options.what == "bytes" else options.mib, options.storage) as cache:
        if options.what == "writes":
            return await writes(cache, options.size, options.seconds or 20)
        if options.what == "bytes":
            return await bytes_of_keys(cache, options.size, 20_000)
        if options.what == "hits":
            return await hits(cache, options.trace, options.size, options.requests)
        return await memory(cache, options.size, options.rate, options.seconds or 600)


def main() -> None:
    """Run the chosen measurement, and print it."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter, allow_abbrev=False
    )
    parser.add_argument("what", choices=("writes", "bytes", "hits", "memory"))
    parser.add_argument("trace", nargs="?", type=Path, metavar="TRACE")
    parser.add_argument("--mib", type=float, default=16, metavar="N", help="the memory of each node (default: 16)")
    parser.add_argument("--size", type=int, default=100, metavar="BYTES", help="the size of values (default: 100)")
    parser.add_argument("--seconds", type=float, metavar="S", help="default: 20 for writes, and 600 for memory")
    parser.add_argument("--rate", type=float, default=200, metavar="N", help="SETs a second for memory (default: 200)")
    parser.add_argument("--requests", type=int, metavar="N", help="replay only the first N requests of a trace")
    parser.add_argument("--storage", choices=("memory", "sqlite"), default="memory", help="default: memory")
    parser.add_argument("--json", type=Path, metavar="PATH", help="also write the results to this file")
    options = parser.parse_args()
    if bool(options.trace) != (options.what == "hits"):
        parser.error("hits needs a trace, and the other measurements take none")
    figures = run_loop(measure(options))
    for name, value in figures.items():
        print(f"{name:<44}{value:>10,.{0 if value > 200 else 2}f}")
    write_json(options.json, figures)


if __name__ == "__main__":
    main()
