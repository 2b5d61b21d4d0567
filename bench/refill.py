"""Measures how long a node takes to recover all its entries from its peers, and how much this slows down clients.

It also measures the memory that the entries take, and the time to start with them from SQLite. There are four node
processes on this machine.

    python -m bench refill [--entries N] [--size BYTES] [--shards N] [--seconds S]
"""

from __future__ import annotations

import argparse
import asyncio
import shutil
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from bench.memory import resident_bytes
from quorumcache.client import Client
from quorumcache.testing import LocalCluster, local

TASKS: Final = 32
BATCH: Final = 512
NODE: Final = 3
#: The time for four rounds of anti-entropy with each peer.
GAINS_NOTHING_S: Final = 24.0


async def rate(client: Client, entries: int, seconds: float, name: str) -> str:
    """Return the operations a second of many tasks that read and write single keys, half of each."""
    counts = [0, 0]
    end_s = time.perf_counter() + seconds

    async def work(number: int) -> None:
        turn = number
        while time.perf_counter() < end_s:
            turn += 1
            key = f"k{turn * 7919 % entries:08}"
            if turn % 2:
                await client.get(key)
            else:
                await client.set(key, b"w" * 128)
            counts[turn % 2] += 1

    began_s = time.perf_counter()
    await asyncio.gather(*(work(number * 1009) for number in range(TASKS)))
    return f"{name}: {sum(counts) / (time.perf_counter() - began_s):,.0f} operations/s"


async def until(cluster: LocalCluster, is_done: Any) -> tuple[float, dict[str, Any]]:
    """Wait until `is_done` accepts the node's status. Return how long that took, and the status."""
    began_s = time.perf_counter()
    while True:
        try:
            status = await cluster.status(NODE)
        except OSError:
            status = {}
        if status and is_done(status):
            return time.perf_counter() - began_s, status
        await asyncio.sleep(0.1)


def is_refilled(entries: int) -> Callable[[dict[str, Any]], bool]:
    """Return a check that a node has finished recovery, and has all entries or gets no further ones.

    It gets no further ones if their number has not changed for `GAINS_NOTHING_S`.
    """
    most, at_s = -1, 0.0

    def told(status: dict[str, Any]) -> bool:
        nonlocal most, at_s
        if status["entries"] != most:
            most, at_s = status["entries"], time.perf_counter()
        return not status["shards_recovering"] and (most >= entries or time.perf_counter() - at_s > GAINS_NOTHING_S)

    return told


async def run(entries: int, size: int, shards: int, seconds: float) -> None:
    """Run all measurements, and print them."""
    async with LocalCluster(
        processes=True, storage="sqlite", bytes_max=4 << 30, shards=shards, namespaces=()
    ) as cluster:
        client = await cluster.client()
        await until(cluster, lambda status: not status["shards_recovering"])
        empty = resident_bytes(cluster.pid(NODE))

        def memory(status: dict[str, Any]) -> str:
            grown = resident_bytes(cluster.pid(NODE)) - empty
            return (
                f"each entry takes {grown / entries:.0f} bytes of resident memory, "
                f"and {status['bytes_used'] / entries:.0f} bytes in the node's own accounting"
            )

        began_s = time.perf_counter()
        for at in range(0, entries, BATCH):
            await client.set_many({f"k{i:08}": b"v" * size for i in range(at, min(entries, at + BATCH))})
        print(f"{entries:,} entries of {size} bytes written in {time.perf_counter() - began_s:.1f} s", flush=True)
        _, status = await until(cluster, is_refilled(entries))
        print(f"a node that was written to: {memory(status)}", flush=True)
        print(await rate(client, entries, seconds, "before"), flush=True)

        await cluster.kill(NODE)
        began_s = time.perf_counter()
        await cluster.restart(NODE)
        _, status = await until(cluster, is_refilled(entries))
        assert status["resumed"]
        print(
            f"start from SQLite, until it answers: {time.perf_counter() - began_s:.1f} s; {memory(status)}", flush=True
        )

        await cluster.kill(NODE)
        shutil.rmtree(cluster.data_directory(NODE))
        began_s = time.perf_counter()
        await cluster.restart(NODE)
        wait_s = 2 * cluster.configuration.op_time_us / 1e6
        await asyncio.sleep(max(0.0, wait_s - (time.perf_counter() - began_s)))
        refill = asyncio.ensure_future(until(cluster, is_refilled(entries)))
        print(await rate(client, entries, seconds, "during"), flush=True)
        refilled_s, status = await refill
        print(
            f"refilled in {refilled_s:.1f} s, after the {wait_s:.0f} s that recovery has to wait first (§7): "
            f"{status['entries']:,} entries, {status['recovered']:,} recovered, {status['repaired']:,} repaired; "
            f"{memory(status)}",
            flush=True,
        )
        print(await rate(client, entries, seconds, "after"))


def main() -> None:
    """Read the options, and run the measurements."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--entries", type=int, default=100_000, metavar="N")
    parser.add_argument("--size", type=int, default=128, metavar="BYTES")
    parser.add_argument(
        "--shards", type=int, default=1024, metavar="N", help="the number of shards; a cluster of four nodes has 1,024"
    )
    parser.add_argument("--seconds", type=float, default=5.0, metavar="S")
    options = parser.parse_args()
    # Nodes with many entries need long to start, above all on a busy machine.
    local.START_S_MAX = 600.0  # type: ignore[misc]
    asyncio.run(run(options.entries, options.size, options.shards, options.seconds))


if __name__ == "__main__":
    main()
