"""Compares worker processes that have a client each with workers behind one Redis gateway.

Each worker makes one blocking call at a time, with `SyncClient` or redis-py. Both ways use the same plain namespace.
The figures are the processor time of a call in all processes together. Needs Linux.

    python -m bench workers [--workers 16] [--rounds 3] [--seconds S] [--no-tls] [--json PATH]
"""

from __future__ import annotations

import multiprocessing
import os
import time
from collections.abc import AsyncIterator
from functools import partial
from multiprocessing.connection import Connection
from typing import Any

import redis

from bench.cluster import arguments, processor_s, run_loop, running_cluster
from bench.gateway import running_gateway
from bench.hotpath import VALUE
from bench.ratios import Row, compare
from quorumcache import SyncClient
from quorumcache.core.config import SignedConfiguration
from quorumcache.wire.keys import SigningKey


def _work(signed: SignedConfiguration, seed: bytes, port: int, pipe: Connection) -> None:
    key = f"worker:{os.getpid()}"
    with SyncClient(signed, key=SigningKey(seed)) as own, redis.Redis("127.0.0.1", port) as shared:
        for is_shared, operation, seconds in iter(pipe.recv, None):
            client = shared if is_shared else own
            call = partial(client.set, key, VALUE) if operation == "set" else partial(client.get, key)
            end_s, count = time.monotonic() + seconds, 0
            while time.monotonic() < end_s:
                call()
                count += 1
            pipe.send(count)


async def rows(options: Any) -> AsyncIterator[Row]:
    """Yield the comparisons. "ours" is the way through the gateway."""
    context = multiprocessing.get_context("spawn")
    with (
        running_cluster(tls=options.tls) as (signed, writer, nodes),
        running_gateway(signed, writer, "default") as (port, gateway),
    ):
        pipes, workers = [], []
        for _ in range(options.workers):
            ours, theirs = context.Pipe()
            workers.append(context.Process(target=_work, args=(signed, writer.seed, port, theirs), daemon=True))
            workers[-1].start()
            theirs.close()  # Otherwise `recv` would wait for ever if the worker fails.
            pipes.append(ours)
        processes = [gateway, *nodes, *(worker.pid for worker in workers)]

        async def cost_us(is_shared: bool, operation: str) -> float:
            before_s = processor_s(processes)
            for pipe in pipes:
                pipe.send((is_shared, operation, options.seconds))
            count = sum(pipe.recv() for pipe in pipes)
            return 1e6 * (processor_s(processes) - before_s) / count

        for operation in ("set", "get"):
            sides = partial(cost_us, True, operation), partial(cost_us, False, operation)
            yield Row(f"us of a {operation}, gateway / own client", *sides, 1.0, is_cost=True)
        for pipe, worker in zip(pipes, workers, strict=True):
            pipe.send(None)
            worker.join(10)


def main() -> None:
    parser = arguments(__doc__.splitlines()[0])
    parser.add_argument("--workers", type=int, default=16, help="the number of worker processes")
    parser.add_argument("--rounds", type=int, default=3, help="how often the two ways take turns")
    parser.set_defaults(seconds=1.5)
    options = parser.parse_args()
    if min(options.workers, options.rounds, options.seconds) <= 0:
        parser.error("--workers, --rounds and --seconds must be above 0")
    run_loop(compare(rows(options), options.rounds, options.json))


if __name__ == "__main__":
    main()
