"""Holds the simulator's predictions with `costs` against real processes on this machine.

None of these loads is used to fit the costs. A shared machine changes its speed, so each pass of each row measures the
costs right before its load. A row shows the pass that other programs have disturbed least. "others" is their share of
the machine.

    python -m bench sizing [--reference] [--storage sqlite] [--passes 3] [--seconds 1] [--rows 9]
"""

import argparse
import asyncio
import itertools
import multiprocessing
import os
import time
from collections.abc import Callable
from functools import partial
from multiprocessing.pool import Pool
from typing import Any, Final, NamedTuple

import psutil

from quorumcache import Client
from quorumcache.testing import LocalCluster
from quorumcache.wire.keys import SigningKey

#: The number of client processes, and of tasks in each.
SHAPES: Final = {"one caller": (1, 1), "64 tasks": (1, 64), "16 clients": (16, 1)}
ROWS: Final = list(itertools.product(("reads", "writes", "counters"), SHAPES))
KEYS: Final = 256
VALUE: Final = bytes(100)
WARM_UP_S: Final = 0.15
SIMULATED_S: Final = 0.4
START_S_MAX: Final = 40
LOOPBACK_MS: Final = 0.02


class Measured(NamedTuple):
    """The share of the machine that other programs took, the calls a second, and all CPU time for a call."""

    disturbance: float
    rate: float
    cpu_us: float


async def fill(client: Client) -> None:
    await client.set_many({f"key {number}": VALUE for number in range(KEYS)})


async def rate_of(client: Client, number: int, kind: str, tasks: int, seconds: float) -> tuple[float, int]:
    """Return the calls a second of one client, real or simulated, and their number. All clients add to one counter."""
    counter, turns = client.counter("visits"), itertools.count()
    call = {
        "reads": lambda turn: client.get(f"key {turn % KEYS}"),
        "writes": lambda turn: client.set(f"{number} {turn % KEYS}", VALUE),
        "counters": lambda turn: counter.add(),
    }[kind]

    async def task() -> float:
        for length_s in (WARM_UP_S, seconds):
            count, began_s = 0, time.monotonic()
            while time.monotonic() < began_s + length_s:
                await call(next(turns))
                count += 1
        return count / (time.monotonic() - began_s)

    return sum(await asyncio.gather(*(task() for _ in range(tasks)))), next(turns)


def real_client(signed: Any, seed: bytes, barrier: Any, *load: Any) -> tuple[float, int, float]:
    """Return the result of `rate_of`, and the client's CPU time."""

    async def work() -> tuple[float, int, float]:
        async with Client(signed, key=SigningKey(seed)) as client:
            await asyncio.to_thread(barrier.wait, START_S_MAX)
            began_s = time.process_time()
            return *await rate_of(client, *load), time.process_time() - began_s

    return asyncio.run(work())


def foreign_cpu_s() -> float:
    """Return a clock of the CPU time that other programs have used."""
    own, machine = psutil.Process(), psutil.cpu_times()
    own_s = sum(sum(each.cpu_times()[:2]) for each in (own, *own.children(recursive=True)))
    return machine.user + machine.system + machine.nice - own_s


def nodes_cpu_s(cluster: LocalCluster) -> float:
    return sum(sum(psutil.Process(cluster.pid(node.index)).cpu_times()[:2]) for node in cluster.configuration.nodes)


def measure(cluster: LocalCluster, pool: Pool, manager: Any, kind: str, shape: str, seconds: float) -> Measured:
    clients, tasks = SHAPES[shape]
    given = cluster.signed, cluster.writers["default"].seed, (barrier := manager.Barrier(clients + 1))
    jobs = [pool.apply_async(real_client, (*given, number, kind, tasks, seconds)) for number in range(clients)]
    barrier.wait(START_S_MAX)
    nodes_s, foreign_s, began_s = nodes_cpu_s(cluster), foreign_cpu_s(), time.monotonic()
    rate, calls, clients_s = map(sum, zip(*(job.get(seconds + START_S_MAX) for job in jobs), strict=True))
    cpu_us = (clients_s + nodes_cpu_s(cluster) - nodes_s) * 1e6 / calls
    return Measured(max(0, foreign_cpu_s() - foreign_s) / (time.monotonic() - began_s) / os.cpu_count(), rate, cpu_us)


def predict(costs: Any, f: int, kind: str, shape: str) -> Measured:
    import sim

    count, tasks = SHAPES[shape]

    async def program(cluster: Any, busy_count: int) -> list[tuple[float, int]]:
        clients = [await cluster.client() for _ in range(count)]
        await fill(clients[0])
        await clients[0].counter("visits").add()
        loads = (rate_of(clients[number], number, kind, tasks, SIMULATED_S) for number in range(busy_count))
        return await asyncio.gather(*loads)

    machine = {"f": f, "costs": costs, "cores": os.cpu_count(), "round_trip_ms": LOOPBACK_MS, "faults": 0}
    start, run = (sim.run(program=partial(program, busy_count=each), **machine) for each in (0, count))
    assert not run.violations, run
    rate, calls = map(sum, zip(*run.value, strict=True))
    return Measured(0, rate, (run.processes["cpu_s"].sum() - start.processes["cpu_s"].sum()) * 1e6 / calls)


def beside_costs(load: Callable[[], Measured], options: argparse.Namespace) -> tuple[Measured, Any]:
    """Return the result of `load`, and the costs of that moment."""
    import sim  # Not at the top, because each client process imports this module.
    from sim.programs.calibration import costs_in_passes

    costs = sim.Costs.reference() if options.reference else costs_in_passes(options.storage, 1)
    return load(), costs


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--reference", action="store_true", help="use the shipped costs, and measure none")
    parser.add_argument("--storage", choices=("memory", "sqlite"), default="memory", help="where nodes keep entries")
    parser.add_argument("--passes", type=int, default=3, help="how often each row is measured")
    parser.add_argument("--seconds", type=float, default=1, help="the length of each measurement")
    parser.add_argument("--rows", type=int, default=len(ROWS), help="only the first rows for each size of cluster")
    options = parser.parse_args()
    if options.passes < 1 or options.rows < 1 or options.seconds <= 0:
        parser.error("--passes, --rows and --seconds must be above 0")
    print("| nodes | calls | from | a second | predicted | ratio | CPU µs a call | predicted | ratio | others |")
    print("|---" * 3 + "|--:" * 7 + "|")
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(["quorumcache.testing.local", "quorumcache.driver.runtime.node_connection"])
    with context.Manager() as manager, context.Pool(16) as pool:
        for f in (1, 2):
            with LocalCluster(
                f, processes=True, storage=options.storage, durability="power", op_time=START_S_MAX
            ) as cluster:
                cluster.run(fill(cluster.run(cluster.client())))
                for row in ROWS[: options.rows]:
                    load = partial(measure, cluster, pool, manager, *row, options.seconds)
                    passes = [beside_costs(load, options) for _ in range(options.passes)]
                    real, costs = min(passes, key=lambda each: each[0].disturbance)
                    pairs = zip(real[1:], predict(costs, f, *row)[1:], strict=True)
                    cells = [*row, *(f"{true:,.0f} | {guess:,.0f} | {guess / true:.2f}" for true, guess in pairs)]
                    print(f"| {3 * f + 1} | {' | '.join(cells)} | {100 * real.disturbance:.0f} % |", flush=True)


if __name__ == "__main__":
    main()
