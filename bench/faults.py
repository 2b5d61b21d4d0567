"""Measures what one faulty node of four costs: throughput, p99 latency and the longest pause, beside etcd.

Each node is a process. Eight tasks of one client write and read their own keys. Each faulty phase follows a healthy
one, and is divided by it. A *pause* is the longest time in which one task completes no call. The table has the median
of the rounds' ratios, and the longest pause of all rounds.

etcd has three members and its default timeouts. Its leader fails, while the client talks to a follower and retries each
call after 0.25 s. This needs Linux or macOS. Without `--no-peers`, it also needs etcd, openssl and `pip install aetcd`.

A second table compares a lying nearest node with a dead one, on virtual time. `--virtual` prints only that.

    python -m bench faults [FAULT ...] [--rounds 3] [--seconds S] [--no-peers] [--virtual] [--json PATH]
"""

import asyncio
import itertools
import logging
import os
import signal
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any, Final, NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from bench import near_liar
from bench.cluster import arguments, run_loop, write_json
from bench.peers import ETCD_ADVICE, VALUE, etcd_client, has_etcd, running_etcd
from quorumcache.testing import LocalCluster
from quorumcache.testing.behaviours import LIES

#: "honest" is no fault. Its row shows the noise of the machine.
FAULTS: Final = ("honest", *(lie.name for lie in LIES), "hang", "kill")
TASK_COUNT: Final = 8
WARM_UP_S: Final = 0.3
ETCD_RETRY_S: Final = 0.25
#: A phase fails if a call is still open this long after its end.
OVERTIME_S_MAX: Final = 30.0

Call = Callable[[str], Awaitable[object]]


class Phase(NamedTuple):
    """The calls a second, their p99 latency, and the longest call."""

    rate: float
    p99_s: float
    pause_s: float


async def run_phase(
    calls: tuple[Call, Call], seconds: float, fault: Callable[[], Awaitable[None]] | None = None
) -> Phase:
    """Let all tasks make `calls` in turn for `seconds`. `fault` begins while their first calls are in flight."""
    latencies_s: list[float] = []
    began_s = time.perf_counter()

    async def repeat(key: str) -> None:
        turns = itertools.cycle(calls)
        while (called_s := time.perf_counter()) < began_s + seconds:
            await next(turns)(key)
            latencies_s.append(time.perf_counter() - called_s)

    async with asyncio.timeout(seconds + OVERTIME_S_MAX), asyncio.TaskGroup() as tasks:
        for number in range(TASK_COUNT):
            tasks.create_task(repeat(f"key{number}"))
        if fault is not None:
            await asyncio.sleep(seconds / 100)
            await fault()
    latencies_s.sort()
    count = len(latencies_s)
    return Phase(count / (time.perf_counter() - began_s), latencies_s[count * 99 // 100], latencies_s[-1])


async def run_pair(
    calls: tuple[Call, Call], seconds: float, fault: Callable[[], Awaitable[None]]
) -> tuple[Phase, Phase]:
    """Return a healthy phase, and the faulty phase after it."""
    await run_phase(calls, WARM_UP_S)
    return await run_phase(calls, seconds), await run_phase(calls, seconds, fault)


async def own_pair(cluster: LocalCluster, fault: str, seconds: float) -> tuple[Phase, Phase]:
    """Measure `fault` of node 0 with a client that has met no fault before. Then repair the node."""

    async def begin() -> None:
        if fault == "kill":
            await cluster.kill(0)
        elif fault == "hang":
            cluster.pause(0)
        else:
            await cluster.make_byzantine(0, fault)

    async def get(key: str) -> None:
        if await client.get(key) != VALUE:
            raise RuntimeError(f"{key} has lost its value under the fault {fault}")

    async with await cluster.client() as client:
        pair = await run_pair((lambda key: client.set(key, VALUE), get), seconds, begin)
        if fault == "hang":
            cluster.resume(0)
        await cluster.make_byzantine(0, "honest")
    if fault in ("kill", "hang"):
        await asyncio.sleep(2)  # The node catches up.
    return pair


async def etcd_pair(fault: str, seconds: float) -> tuple[Phase, Phase]:
    """Start etcd, and measure a kill or hang of its leader."""
    import grpc

    async def retry(call: Call, key: str) -> None:
        while True:
            try:
                await call(key)
            except grpc.aio.AioRpcError:
                await asyncio.sleep(0.01)
            else:
                return

    async def begin() -> None:
        os.kill(etcd.pids[leader], signal.SIGKILL if fault == "kill" else signal.SIGSTOP)

    async with AsyncExitStack() as stack:
        etcd = stack.enter_context(running_etcd(stack.enter_context(tempfile.TemporaryDirectory())))
        leader = etcd.members.index(etcd.address)
        for pid in etcd.pids:  # An orderly stop would wait for the lost member.
            stack.callback(os.kill, pid, signal.SIGKILL)
        get, put = await etcd_client(etcd._replace(address=etcd.members[leader - 1]), stack, ETCD_RETRY_S)
        return await run_pair((partial(retry, put), partial(retry, get)), seconds, begin)


def report(name: str, pairs: list[tuple[Phase, Phase]]) -> dict[str, float]:
    """Print and return one row of the table."""
    row = {
        "healthy_rate": median(healthy.rate for healthy, _ in pairs),
        "rate_ratio": median(faulty.rate / healthy.rate for healthy, faulty in pairs),
        "p99_ratio": median(faulty.p99_s / healthy.p99_s for healthy, faulty in pairs),
        "pause_s": max(faulty.pause_s for _, faulty in pairs),
    }
    print("| {} | {:,.0f} | {:.2f} | {:.2f} | {:.2f} s |".format(name, *row.values()), flush=True)
    return row


async def measure(faults: list[str], rounds: int, seconds: float, *, tls: bool, has_peers: bool) -> dict[str, Any]:
    """Print the table, and return its rows by name."""
    print("| fault | healthy calls/s | throughput | p99 | longest pause |\n|---|--:|--:|--:|--:|")
    rows = {}
    async with LocalCluster(processes=True, byzantine={0: "honest"}, tls=tls) as cluster:
        for fault in faults:
            rows[fault] = report(fault, [await own_pair(cluster, fault, seconds) for _ in range(rounds)])
    for fault in ("hang", "kill"):
        if has_peers and fault in faults:
            name = f"etcd, {fault} of its leader"
            rows[name] = report(name, [await etcd_pair(fault, seconds) for _ in range(rounds)])
    return rows


def main() -> None:
    """Check the options, and measure."""
    parser = arguments("Measure the cost of one faulty node.")
    parser.set_defaults(seconds=1.0)
    parser.add_argument("faults", nargs="*", metavar="FAULT", help=f"some of {', '.join(FAULTS)}; by default all")
    parser.add_argument("--rounds", type=int, default=3, help="the pairs of phases for each fault")
    parser.add_argument("--no-peers", dest="has_peers", action="store_false", help="leave out etcd")
    parser.add_argument("--virtual", action="store_true", help="only compare a near liar with a dead node")
    options = parser.parse_args()
    if unknown := sorted(set(options.faults) - set(FAULTS)):
        parser.error(f"no fault is called {unknown[0]}; there are {', '.join(FAULTS)}")
    if options.rounds < 1 or options.seconds < 0.1:
        parser.error("--rounds must be at least 1, and --seconds at least 0.1")
    if options.has_peers and not options.virtual and not has_etcd():
        parser.error(f"without --no-peers, this {ETCD_ADVICE}")
    logging.getLogger("quorumcache").setLevel(logging.ERROR)  # Warnings about the faulty node would break up the table.
    faults = options.faults or list(FAULTS)
    rows: dict[str, Any] = {}
    if not options.virtual:
        rows |= run_loop(measure(faults, options.rounds, options.seconds, tls=options.tls, has_peers=options.has_peers))
        print()
    if lies := [lie.name for lie in LIES if lie.name in faults]:
        rows |= near_liar.measure(lies)
    write_json(options.json, rows)


if __name__ == "__main__":
    main()
