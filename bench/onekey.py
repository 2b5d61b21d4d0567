"""Counts the changes a second of clients that all change one key, beside etcd and replicated Redis.

The nodes use SQLite with the durability power. For etcd and Redis, only the way to the leader is long.
This needs etcd and redis-server on the PATH, and the package aetcd, unless you pass `--no-peers`.
"""

import argparse
import asyncio
import tempfile
import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack

from bench.cluster import running_cluster
from bench.peers import etcd_side, redis_side
from quorumcache import Client, OutcomeUnknown, Unavailable
from quorumcache.core.config import NamespaceInfo

SPACES = {kind: NamespaceInfo(f"one-{kind}", kind) for kind in ("counter", "siblings", "exact")}
#: Takes the number of a client and a key, and changes that key once.
Change = Callable[[int, str], Awaitable[object]]


def highest(counts: list[dict[str, int]]) -> dict[str, int]:
    return {name: max(each.get(name, 0) for each in counts) for name in set().union(*counts)}


async def rate(change: Change, clients: int, seconds: float) -> str:
    key, done, failed = f"for {clients}", 0, 0
    await change(0, key)
    end_s = time.monotonic() + seconds

    async def work(number: int) -> None:
        nonlocal done, failed
        while time.monotonic() < end_s:
            try:
                await change(number, key)
                done += time.monotonic() <= end_s
            except Unavailable, OutcomeUnknown:
                failed += 1

    await asyncio.gather(*map(work, range(clients)))
    return f"{done / seconds:,.0f}" + (f" ({failed} failed)" if failed else "")


async def measure(distance_ms: int, counts: list[int], seconds: float, *, has_peers: bool) -> None:
    async with AsyncExitStack() as stack:
        place = stack.enter_context(tempfile.TemporaryDirectory(prefix="quorumcache-bench-"))
        distances_ms = [distance_ms] * 4 if distance_ms else []
        signed, writer, _ = stack.enter_context(
            running_cluster(storage="sqlite-power", more=list(SPACES.values()), distances_ms=distances_ms)
        )
        clients = [Client(signed, key=writer, serializer="json", timeout=30) for _ in range(max(counts))]
        await asyncio.gather(*map(stack.enter_async_context, clients))
        counters, siblings, exact = ([each.namespace(info.name) for each in clients] for info in SPACES.values())

        def count_own(number: int, key: str) -> Awaitable[object]:
            name, handle = str(number), siblings[number].siblings(key, merge=highest)
            return handle.update(lambda old: (old or {}) | {name: (old or {}).get(name, 0) + 1})

        changes: list[Change] = [
            lambda number, key: counters[number].counter(key).add(),
            count_own,
            lambda number, key: exact[number].incr(key),
        ]
        if has_peers:
            etcd = await stack.enter_async_context(etcd_side(place, distance_ms))
            redis = await stack.enter_async_context(redis_side(tempfile.mkdtemp(dir=place), 3, distance_ms))
            changes += [lambda _, key: etcd.tasks.add(key), lambda _, key: redis.tasks.add(key)]
        for count in counts:
            rates = [await rate(change, count, seconds) for change in changes]
            print(f"| {distance_ms} ms | {count} | {' | '.join(rates)} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--clients", type=int, nargs="+", default=[1, 8, 32])
    parser.add_argument("--distances-ms", type=int, nargs="+", default=[0, 80], help="round trips to the quorum")
    parser.add_argument("--seconds", type=float, default=4, help="for each figure")
    parser.add_argument("--no-peers", action="store_true", help="leave out etcd and Redis")
    options = parser.parse_args()
    peers = "" if options.no_peers else " etcd | replicated Redis |"
    print(f"| round trip | clients | counter | merged value | exact `incr` |{peers}")
    for distance_ms in options.distances_ms:
        asyncio.run(measure(distance_ms, options.clients, options.seconds, has_peers=not options.no_peers))


if __name__ == "__main__":
    main()
