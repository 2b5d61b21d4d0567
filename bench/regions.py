"""Measures how many round trips each operation takes if the nodes are in several regions.

Nodes, a gateway and an RQ worker are processes on this machine. A proxy delays all connections to each node, by default
as if the nodes were 20, 20, 80 and 150 ms away. The table has the median time of each operation, and that time divided
by the round trip to a quorum. Needs redis-py, and rq for the row `rq`.

    python -m bench regions [--only ROW,ROW] [--distances 20 20 80 150] [--repeats 3] [--no-tls] [--json PATH]
"""

import argparse
import asyncio
import importlib.util
import itertools
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Any, Final

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from redis import Redis
from redis.asyncio import Redis as AsyncRedis

from bench.cluster import run_loop, running_cluster, write_json
from bench.gateway import running_gateway
from quorumcache.client import Client
from quorumcache.core.config import SignedConfiguration
from quorumcache.wire.keys import SigningKey

#: The limit for the distance of a node. Further away, the slowest rows would run into the cluster's `op_time`.
DISTANCE_MS_MAX: Final = 300
#: The pause before each operation, in round trips to a quorum. Background work of the previous one ends meanwhile.
PAUSE_ROUNDS: Final = 4
JOB_S_MAX: Final = 60
SCRIPT: Final = "redis.call('incr', KEYS[1]) return redis.call('incr', KEYS[2])"


@dataclass
class Stage:
    """The clients that the rows use. `other` writes the keys that have to exist before a measurement."""

    signed: SignedConfiguration
    writer: SigningKey
    plain: Client
    exact: Client
    other: Client
    gateway_port: int
    gateway: AsyncRedis
    #: Ends what a row has started, before the next row begins.
    cleanup: AsyncExitStack


#: Takes two keys, and does one operation.
Operation = Callable[[str, str], Awaitable[object]]
#: The keys of a row: never used before, written by another client, or the same in each repetition.
NEW, EXISTING, OWN = "new", "existing", "own"


@dataclass(frozen=True)
class Row:
    """One line of the table. `prepare` returns the operation, and each repetition waits for `ready` first."""

    title: str
    keys: str
    prepare: Callable[[Stage], Operation]
    ready: Callable[[Stage], Awaitable[None]] | None = None


def _transaction(stage: Stage) -> Operation:
    async def run(one: str, two: str) -> None:
        async with stage.exact.transaction() as t:
            found = await t.get_many([one, two])
            t.set(one, found.get(two, b"1"))
            t.set(two, found.get(one, b"1"))

    return run


def _multi(stage: Stage) -> Operation:
    return lambda one, two: stage.gateway.pipeline().incr(one).incr(two).execute()


def _script(stage: Stage) -> Operation:
    return lambda one, two: stage.gateway.eval(SCRIPT, 2, one, two)


def _lock(stage: Stage) -> Operation:
    async def run(key: str, _: str) -> None:
        async with stage.exact.lock(key, 30):
            pass

    return run


def _connect(stage: Stage) -> Operation:
    async def run(key: str, _: str) -> None:
        client = await Client.connect(stage.signed, key=stage.writer, namespace="exact")
        stage.cleanup.push_async_callback(client.close)
        if await client.get(key) is None:
            raise SystemExit(f"{key} was written, but does not exist")

    return run


def _rq_job(stage: Stage) -> Operation:
    from rq import Queue

    url = f"redis://127.0.0.1:{stage.gateway_port}"
    queue = Queue(connection=stage.cleanup.enter_context(Redis.from_url(url, socket_timeout=2 * JOB_S_MAX)))
    worker = subprocess.Popen([sys.executable, "-m", "rq.cli", "worker", "--quiet", "--url", url])
    stage.cleanup.callback(worker.wait)
    stage.cleanup.callback(worker.kill)

    def run() -> None:
        result = queue.enqueue("math.factorial", 5).latest_result(timeout=JOB_S_MAX)
        if result is None or result.return_value != 120:
            raise SystemExit(f"the RQ job had no result within {JOB_S_MAX} s, or a wrong one")

    return lambda *_: asyncio.to_thread(run)


async def _worker_waits(stage: Stage) -> None:
    """Return once the RQ worker has started or has finished its previous job, and waits for the next."""
    async with asyncio.timeout(JOB_S_MAX):
        while not (await stage.gateway.info("clients"))["blocked_clients"]:  # noqa: ASYNC110 - only INFO tells
            await asyncio.sleep(0.1)


ROWS: Final = {
    "get": Row("get", EXISTING, lambda s: lambda key, _: s.exact.get(key)),
    "set": Row("plain set", NEW, lambda s: lambda key, _: s.plain.set(key, b"1")),
    "exact-set": Row("exact set, new key", NEW, lambda s: lambda key, _: s.exact.set(key, b"1")),
    "add": Row("add, new key", NEW, lambda s: lambda key, _: s.exact.add(key, b"1")),
    "overwrite": Row("exact set, another client's key", EXISTING, lambda s: lambda key, _: s.exact.set(key, b"2")),
    "overwrite-own": Row("exact set, own key", OWN, lambda s: lambda key, _: s.exact.set(key, b"2")),
    "lock": Row("take and release a lock", NEW, _lock),
    "gateway-get": Row("gateway GET", EXISTING, lambda s: lambda key, _: s.gateway.get(key)),
    "gateway-set": Row("gateway SET, new key", NEW, lambda s: lambda key, _: s.gateway.set(key, b"1")),
    "gateway-incr": Row("gateway INCR, new key", NEW, lambda s: lambda key, _: s.gateway.incr(key)),
    "gateway-hset": Row("gateway HSET, new key", NEW, lambda s: lambda key, _: s.gateway.hset(key, "name", "1")),
    "transaction": Row("transaction, two keys", EXISTING, _transaction),
    "transaction-own": Row("transaction, two own keys", OWN, _transaction),
    "multi": Row("MULTI, two keys", EXISTING, _multi),
    "multi-own": Row("MULTI, two own keys", OWN, _multi),
    "script": Row("script, two keys", EXISTING, _script),
    "connect": Row("connect and first get", EXISTING, _connect),
    "rq": Row("RQ job, from enqueue to result", NEW, _rq_job, _worker_waits),
}


async def times_of(name: str, stage: Stage, repeats: int, pause_s: float) -> list[float]:
    """Return the seconds of each repetition of a row. One more goes first, and does not count."""
    row = ROWS[name]
    numbers = itertools.repeat(0, 1 + repeats) if row.keys == OWN else range(1 + repeats)
    pairs = [(f"{name}:{number}:a", f"{name}:{number}:b") for number in numbers]
    if row.keys == EXISTING:
        await stage.other.set_many(dict.fromkeys(itertools.chain(*pairs), b"1"))
    times_s = []
    async with stage.cleanup:
        operation = row.prepare(stage)
        for pair in pairs:
            if row.ready is not None:
                await row.ready(stage)
            await asyncio.sleep(pause_s)
            began_s = time.perf_counter()
            await operation(*pair)
            times_s.append(time.perf_counter() - began_s)
    return times_s[1:]


@asynccontextmanager
async def staged(distances_ms: list[int], tls: bool) -> AsyncIterator[Stage]:
    """Start the nodes behind the proxy and a gateway, and connect the clients."""
    f = len(distances_ms) // 3
    with (
        running_cluster(f, tls=tls, distances_ms=distances_ms) as (signed, writer, _),
        running_gateway(signed, writer) as (port, _),
    ):
        async with (
            Client(signed, key=writer) as plain,
            Client(signed, key=writer, namespace="exact") as other,
            AsyncRedis(host="127.0.0.1", port=port, socket_timeout=JOB_S_MAX) as gateway,
        ):
            yield Stage(signed, writer, plain, plain.namespace("exact"), other, port, gateway, AsyncExitStack())


async def measure(options: Any) -> None:
    """Measure and print each row. The JSON file is written after each, so that an interrupted run keeps its results."""
    distances_ms = sorted(options.distances)
    quorum_ms = distances_ms[2 * (len(distances_ms) // 3)]
    print(f"nodes at {', '.join(map(str, distances_ms))} ms: a quorum takes {quorum_ms} ms", flush=True)
    figures = {}
    async with staged(distances_ms, options.tls) as stage:
        print(f"{'row':17}{'':33}{'ms':>6}{'round trips':>13}{'range':>13}")
        for name in options.only:
            times_s = await times_of(name, stage, options.repeats, PAUSE_ROUNDS * quorum_ms / 1e3)
            trips = [1e3 * each / quorum_ms for each in times_s]
            time_ms, spread = 1e3 * median(times_s), f"{min(trips):.1f}-{max(trips):.1f}"
            print(f"{name:17}{ROWS[name].title:33}{time_ms:>6.0f}{median(trips):>13.1f}{spread:>13}", flush=True)
            figures[name] = {"ms": time_ms, "round_trips": median(trips), "all_round_trips": trips}
            write_json(options.json, figures)


def main() -> None:
    """Check the options, and measure the rows."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--only", type=lambda text: text.split(","), default=list(ROWS), metavar="ROW,ROW", help=", ".join(ROWS)
    )
    parser.add_argument(
        "--distances", type=int, nargs="+", default=[20, 20, 80, 150], metavar="MS", help="each node's round trip"
    )
    parser.add_argument("--repeats", type=int, default=3, help="how often each operation is measured")
    parser.add_argument("--no-tls", dest="tls", action="store_false", help="use sessions without TLS")
    parser.add_argument("--json", type=Path, metavar="PATH", help="also write the results to this file")
    options = parser.parse_args()
    if unknown := set(options.only) - set(ROWS):
        parser.error(f"unknown: {', '.join(sorted(unknown))}; choose from {', '.join(ROWS)}")
    distances = options.distances
    if len(distances) not in (4, 7, 10) or not all(1 <= each <= DISTANCE_MS_MAX for each in distances):
        parser.error(f"--distances takes 4, 7 or 10 numbers from 1 to {DISTANCE_MS_MAX}")
    if options.repeats < 1:
        parser.error("--repeats must be above 0")
    if "rq" in options.only and importlib.util.find_spec("rq") is None:
        parser.error("the row rq needs RQ: pip install rq, or choose other rows with --only")
    options.only = list(dict.fromkeys(options.only))
    run_loop(measure(options))


if __name__ == "__main__":
    main()
