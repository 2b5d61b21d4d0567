"""Measures whether an operation costs more in a larger cluster: gets and sets of single keys with 4, 7 and 10 nodes.

A key is on four nodes, however many there are. So the processor time for an operation should stay the same if
operations come one at a time. With 64 tasks it grows, because only operations for the same group share a batch. A
larger cluster has more groups, so its batches are smaller. It has about one group for each team, or without teams up to
one group for each shard.

The nodes and the client are processes on this machine, with f = 1 and values of 128 bytes. The operating system
measures their processor time.

    python bench/nodes.py [--seconds S] [--nodes N ...] [--tasks N ...] [--shards N ...] [--no-teams] [--json PATH]
"""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Awaitable, Callable
from itertools import product
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from bench.cluster import arguments, processor_s, run_loop, running_cluster, write_json
from quorumcache.client import Client
from quorumcache.core.config import SignedConfiguration
from quorumcache.wire.keys import SigningKey

KEYS = 2_000


async def measure(operation: Callable[[str], Awaitable[object]], tasks: int, seconds: float) -> int:
    """Return how many operations this many tasks complete."""
    end_s = time.perf_counter() + seconds

    async def work(task: int) -> int:
        count = 0
        while time.perf_counter() < end_s:
            await operation(f"k{(task * 31 + count * 7) % KEYS}")
            count += 1
        return count

    return sum(await asyncio.gather(*(work(task) for task in range(tasks))))


async def run(
    signed: SignedConfiguration, writer: SigningKey, pids: list[int], tasks: int, seconds: float
) -> dict[str, tuple[float, float, float]]:
    """Return for gets and sets the operations a second, and the processor time of the nodes and the client.

    The times are microseconds for each operation.
    """
    figures = {}
    async with await Client.connect(signed, key=writer) as client:
        await client.set_many({f"k{i}": b"v" * 128 for i in range(KEYS)})

        async def put(key: str) -> None:
            await client.set(key, b"w" * 128)

        for name, operation in (("get", client.get), ("set", put)):
            await measure(operation, tasks, 0.5)
            before_s, own_s = processor_s(pids), time.process_time()
            count = await measure(operation, tasks, seconds)
            used_s = processor_s(pids) - before_s
            own_s = time.process_time() - own_s
            figures[name] = count / seconds, 1e6 * used_s / count, 1e6 * own_s / count
    return figures


def main() -> None:
    """Run all measurements, and print a table."""
    parser = arguments(str(__doc__).partition("\n")[0])
    parser.add_argument("--nodes", type=int, nargs="+", default=[4, 7, 10], metavar="N")
    parser.add_argument("--tasks", type=int, nargs="+", default=[1, 64], metavar="N")
    parser.add_argument("--shards", type=int, nargs="+", default=[1024], metavar="N")
    parser.add_argument("--no-teams", dest="teams", action="store_false", help="do not group the nodes into teams")
    given = parser.parse_args()
    told: dict[str, float] = {}
    print(
        f"{'nodes':>6} {'shards':>6} {'groups':>6} {'tasks':>6} {'':>5} {'per s':>9} {'nodes, us each':>15} "
        f"{'client, us each':>16}"
    )
    for size, shards in product(given.nodes, given.shards):
        with running_cluster(tls=given.tls, nodes=size, shards=shards, teams=given.teams) as (signed, writer, pids):
            groups = len(signed.configuration.groups)
            for tasks in given.tasks:
                found = run_loop(run(signed, writer, pids, tasks, given.seconds))
                for name, (rate, nodes_us, client_us) in found.items():
                    print(
                        f"{size:>6} {shards:>6} {groups:>6} {tasks:>6} {name:>5} {rate:>9,.0f} {nodes_us:>15.0f} "
                        f"{client_us:>16.0f}",
                        flush=True,
                    )
                    told[f"{name}_n{size}_s{shards}_c{tasks}_nodes_us"] = nodes_us
    write_json(given.json, told)


if __name__ == "__main__":
    main()
