"""Replays a trace through full clusters: healthy, in a rolling restart, after a hang, and with a liar.

The clusters run side by side, each with four node processes and the default times. Each miss is followed by a write.
100 visitors also read their sessions every five seconds. Faults begin after a fifth of the trace.

    python -m bench lasting TRACE [--gateway] [--mib N] [--rate N] [--batch N] [--requests N] [--stories NAME ...]
"""

import argparse
import asyncio
import sys
import time
from collections.abc import Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Final

from redis.asyncio import Redis

from bench.cluster import run_loop
from bench.gateway import running_gateway
from quorumcache import Client
from quorumcache.cli.trace import read_trace
from quorumcache.core.node.state import NodeLimits
from quorumcache.ops.readiness import wait_until_ready
from quorumcache.testing import LocalCluster

STORIES: Final = ("healthy", "rolling", "hang", "liar")
_SESSIONS: Final = [f"session {number}" for number in range(100)]
_VISIT_S: Final = 5
_VALUE: Final = bytes(128)
_LIAR: Final = 3


async def fill_misses(cache: Client | Redis, keys: Sequence[str]) -> int:
    """Read `keys`, write those that are missing, and return their number."""
    if isinstance(cache, Client):
        found = await cache.get_many(keys)
        await cache.set_many(missed := {key: _VALUE for key in keys if found.get(key) is None})
        return len(missed)
    reads, writes = cache.pipeline(transaction=False), cache.pipeline(transaction=False)
    for key in keys:
        reads.get(key)
    for key in dict.fromkeys(key for key, value in zip(keys, await reads.execute(), strict=True) if value is None):
        writes.set(key, _VALUE)
    replies = await writes.execute(raise_on_error=False)
    if errors := [reply for reply in replies if isinstance(reply, Exception)]:
        print(f"{len(errors)} writes have failed: {errors[0]}", flush=True)
    return len(replies)


async def get_ready(cluster: LocalCluster) -> float:
    """Wait as `admin wait` does, and return the seconds."""
    began_s = time.monotonic()
    if left := await wait_until_ready(cluster.configuration, timeout_s=600):
        raise SystemExit(f"the cluster does not get ready: {left}")
    return time.monotonic() - began_s


async def play(story: str, cluster: LocalCluster) -> list[float]:
    """Cause the faults of `story`, and return the times until the cluster was ready."""
    waits_s = []
    if story == "liar":
        await cluster.make_byzantine(_LIAR, "lying-floor")
    elif story == "hang":
        cluster.pause(0)
        await asyncio.sleep(20)
        cluster.resume(0)
        waits_s.append(await get_ready(cluster))
        await cluster.kill(1)
    elif story == "rolling":
        for node in range(4):
            await cluster.restart(node)
            waits_s.append(await get_ready(cluster))
    return waits_s


async def measure(story: str, keys: Sequence[str], options: argparse.Namespace) -> None:
    """Replay `keys` in a new cluster, and print one line."""
    cluster = LocalCluster(
        processes=True,
        max_skew=1,
        bytes_max=NodeLimits.within(round(options.mib * (1 << 20))).bytes_max,
        storage=options.storage,
        byzantine={_LIAR: "honest"} if story == "liar" else {},
    )
    async with cluster, AsyncExitStack() as stack:
        if options.gateway:
            port, _ = stack.enter_context(
                running_gateway(cluster.signed, cluster.writers["default"], maxmemory_policy="allkeys-lru")
            )
            cache = await stack.enter_async_context(Redis(port=port, socket_timeout=None))
        else:
            cache = await cluster.client()
        await fill_misses(cache, _SESSIONS)
        steps, missed, lost, visited_s = range(0, len(keys), options.batch), 0, 0, 0.0
        for step, at in enumerate(steps):
            began_s = time.monotonic()
            if step == len(steps) // 5:
                faults = asyncio.create_task(play(story, cluster))
            if began_s > visited_s + _VISIT_S:
                lost, visited_s = lost + await fill_misses(cache, _SESSIONS), began_s
            if step % 100 == 0:
                print(f"{story}: {at:,} of {len(keys):,} requests", file=sys.stderr)
            missed += await fill_misses(cache, keys[at : at + options.batch])
            await asyncio.sleep(began_s + options.batch / options.rate - time.monotonic())
        late = "" if faults.done() else "; the trace ended before the faults"
        ready = f"; ready after {max(waits_s):.0f} s at most" if (waits_s := await faults) else ""
        print(f"{story:<8} hits {1 - missed / len(keys):.1%}; {lost} sessions lost{ready}{late}", flush=True)


async def measure_all(options: argparse.Namespace) -> None:
    """Run the chosen stories at the same time."""
    keys = [request.key for request in read_trace(options.trace, options.requests)]
    await asyncio.gather(*(measure(story, keys, options) for story in options.stories))


def main() -> None:
    """Read the options, and measure."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("trace", type=Path, metavar="TRACE")
    parser.add_argument("--gateway", action="store_true", help="use the default database of a Redis gateway")
    parser.add_argument("--mib", type=float, default=6, metavar="N", help="the memory of each node (default: 6)")
    parser.add_argument("--rate", type=float, default=250, metavar="N", help="requests a second (default: 250)")
    parser.add_argument("--requests", type=int, default=0, metavar="N", help="replay only the first N requests")
    parser.add_argument("--batch", type=int, default=100, metavar="N", help="requests at a time (default: 100)")
    parser.add_argument("--storage", choices=("memory", "sqlite"), default="sqlite", help="default: sqlite")
    parser.add_argument("--stories", nargs="+", choices=STORIES, default=STORIES, help="default: all")
    run_loop(measure_all(parser.parse_args()))


if __name__ == "__main__":
    main()
