"""Compares quorumcache with Redis, and large clusters with small ones. It prints each ratio with its goal.

- client: operations a second, divided by those of redis-py (asyncio) with one Redis server.
- gateway: requests a second under redis-benchmark, divided by those of the Redis server.
  Two more rows compare processor time: that of a SET or INCR, divided by that of the Python client's plain `set`.
  Both times include the work of the nodes.
- nodes: the processor time of a `set` in a large cluster, divided by that in a cluster of four nodes. Both have
  64 tasks. In the row "same load", both have 16 tasks for each node.

The two sides of a ratio take turns, and the median of all rounds counts. Needs Linux, redis-server and redis-benchmark.

    python -m bench ratios [--only client,gateway,nodes] [--nodes 10 100] [--rounds 5] [--json PATH]
"""

import asyncio
import itertools
import os
import shutil
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any, Final, NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from bench.cluster import arguments, processor_s, run_loop, running_cluster, shuffled, write_json
from bench.gateway import CONNECTIONS, benchmark, running_gateway, running_redis
from bench.hotpath import concurrent
from bench.peers import Operation, Pair, quorumcache_pair, redis_pair

PARTS: Final = ("client", "gateway", "nodes")
TASKS: Final = 64
#: Operation, tasks, goal. The writes come first, so that the reads find their keys.
CLIENT_GOALS: Final = (("set", TASKS, 2.0), ("get", TASKS, 6.0), ("set", 1, 0.3), ("get", 1, 0.8))
#: Command, pipeline, goal.
GATEWAY_GOALS: Final = (
    *(("set", 1, 0.12), ("set", 16, 0.08), ("get", 1, 0.35), ("get", 16, 0.2)),
    *(("incr", 1, 0.1), ("hset", 1, 0.1), ("sadd", 1, 0.1)),
)
COST_GOALS: Final = (("set", 1.5), ("incr", 2.0))

#: Runs one round, and returns its figure.
Measure = Callable[[], Awaitable[float]]


class Row(NamedTuple):
    """One comparison. The goal is an upper limit if `is_cost`, and otherwise a lower limit."""

    name: str
    ours: Measure
    peer: Measure
    goal: float
    is_cost: bool = False


class RedisLoad:
    """Runs one test of redis-benchmark. Each run sets the number of requests so that the next takes about `seconds`."""

    def __init__(self, port: int, test: str, pipeline: int, seconds: float) -> None:
        self._run = partial(benchmark, port, test, pipeline)
        self._seconds = seconds
        self._requests = self._requests_min = max(1000, 4 * CONNECTIONS * pipeline)

    async def rate(self) -> float:
        """Return the requests a second."""
        rate = await asyncio.to_thread(self._run, self._requests)
        self._requests = max(self._requests_min, round(min(rate, 2e6) * self._seconds))
        return rate

    async def cost_us(self, processes: list[int]) -> float:
        """Return the processor time of `processes` for each request."""
        before_s, requests = processor_s(processes), self._requests
        await self.rate()
        return 1e6 * (processor_s(processes) - before_s) / requests


async def client_rate(operation: Operation, tasks: int, seconds: float) -> float:
    """Return the operations a second."""
    return (await concurrent(operation, tasks, seconds))[0]


async def client_cost_us(operation: Operation, nodes: list[int], seconds: float, tasks: int = TASKS) -> float:
    """Return the processor time of this process and `nodes` for each operation."""
    processes, calls = [os.getpid(), *nodes], itertools.count()
    before_s = processor_s(processes)
    await concurrent(lambda _: operation(f"key-{next(calls) % 10_000}"), tasks, seconds)
    return 1e6 * (processor_s(processes) - before_s) / next(calls)


async def client_rows(ours: Pair, seconds: float) -> AsyncIterator[Row]:
    """Yield the comparisons with redis-py."""
    async with redis_pair() as peer:
        for name, tasks, goal in CLIENT_GOALS:
            sides = (partial(client_rate, pair[name == "set"], tasks, seconds) for pair in (ours, peer))
            yield Row(f"{name}/s, tasks: {tasks}", *sides, goal)


async def rows(options: Any) -> AsyncIterator[Row]:
    """Yield the comparisons that `options` asks for.

    Measure each row before you ask for the next, because the generator may then stop the row's servers.
    """
    seconds = options.seconds
    with running_cluster(tls=options.tls) as (signed, writer, nodes):
        async with quorumcache_pair(signed, writer) as client:
            plain_set = partial(client_cost_us, client[1], nodes, seconds)
            if "client" in options.only:
                async for row in client_rows(client, seconds):
                    yield row
            if "gateway" in options.only:
                with running_gateway(signed, writer) as (port, gateway), running_redis() as redis_port:
                    for test, pipeline, goal in GATEWAY_GOALS:
                        sides = (RedisLoad(each, test, pipeline, seconds).rate for each in (port, redis_port))
                        yield Row(f"gateway {test.upper()}/s, pipeline: {pipeline}", *sides, goal)
                    for test, goal in COST_GOALS:
                        cost = partial(RedisLoad(port, test, 1, seconds).cost_us, [gateway, *nodes])
                        yield Row(f"us of a gateway {test.upper()}", cost, plain_set, goal, is_cost=True)
            for count in options.nodes if "nodes" in options.only else ():
                print(f"starting {count} nodes ...", file=sys.stderr)
                with running_cluster(tls=options.tls, nodes=count) as (large, large_writer, many):
                    await asyncio.sleep(count)  # Each pair of nodes first opens several TLS sessions.
                    async with quorumcache_pair(large, large_writer) as (_, put):
                        goal = 1.5 if count <= 10 else 2.0
                        for name, tasks in (("", TASKS), (", same load", TASKS * count // 4)):
                            cost = partial(client_cost_us, put, many, seconds, tasks)
                            yield Row(f"us of a set, nodes: {count}{name}", cost, plain_set, goal, is_cost=True)


async def _in_any_order(row: Row) -> tuple[float, float]:
    """Return our figure and the peer's."""
    sides = (row.ours, row.peer)
    figures = {number: await sides[number]() for number in shuffled((0, 1))}
    return figures[0], figures[1]


async def compare(comparisons: AsyncIterator[Row], rounds_count: int, json_path: Path | None) -> dict[str, Any]:
    """Measure and print each row. The JSON file is written after each, so that an interrupted run keeps its results."""
    figures = {}
    print(f"{'':36}{'ours':>10}{'peer':>11}{'ratio':>9}{'range':>17}   goal")
    async for row in comparisons:
        _warm_up, *rounds = [await _in_any_order(row) for _ in range(1 + rounds_count)]
        ours, peer = map(median, zip(*rounds, strict=True))
        ratios = [one / other for one, other in rounds]
        ratio = median(ratios)
        is_met = ratio <= row.goal if row.is_cost else ratio >= row.goal
        goal = f"{'at most' if row.is_cost else 'at least'} {row.goal:g}: {'met' if is_met else 'missed'}"
        spread = f"{min(ratios):.3g}-{max(ratios):.3g}"
        print(f"{row.name:36}{ours:>10,.0f}{peer:>11,.0f}{ratio:>9.3g}{spread:>17}   {goal}", flush=True)
        figures[row.name] = {"ours": ours, "peer": peer, "ratio": ratio, "ratios": ratios, "goal": row.goal}
        write_json(json_path, figures)
    return figures


def main() -> None:
    """Check the options, and run the comparisons."""
    parser = arguments("Compare quorumcache with Redis, and large clusters with small ones.")
    parser.set_defaults(seconds=1.0)
    parser.add_argument("--only", type=lambda text: text.split(","), default=PARTS, metavar=",".join(PARTS))
    parser.add_argument(
        "--nodes", type=int, nargs="+", default=[10], help="sizes of large clusters; 100 needs many cores"
    )
    parser.add_argument("--rounds", type=int, default=5, help="how often the two sides take turns")
    options = parser.parse_args()
    if unknown := set(options.only) - set(PARTS):
        parser.error(f"unknown: {', '.join(sorted(unknown))}; choose from {', '.join(PARTS)}")
    if options.rounds < 1 or options.seconds <= 0 or min(options.nodes) < 4:
        parser.error("--rounds and --seconds must be above 0, and --nodes at least 4")
    needs_redis = set(options.only) != {"nodes"}
    if needs_redis and not all(map(shutil.which, ("redis-server", "redis-benchmark", "redis-cli"))):
        parser.error("Redis is not installed. On Debian: apt-get install redis-server redis-tools")
    run_loop(compare(rows(options), options.rounds, options.json))


if __name__ == "__main__":
    main()
