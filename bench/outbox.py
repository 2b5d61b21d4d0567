"""Compares an outbox's `add` with redis-py's `INCR` and with a direct `add`, and delivers a large backlog.

One thread makes blocking calls. The sides take turns, and each figure is the median of the rounds. The cost is the
processor time of the client and the servers, with the delivery. Needs Linux and redis-server.

    python -m bench outbox [--adds 1000000] [--counters 1000] [--rounds 5] [--seconds S] [--no-tls] [--json PATH]
"""

import resource
import tempfile
import time
from collections.abc import Callable
from statistics import median

from bench.blocking import redis_client
from bench.cluster import arguments, processor_s, running_cluster, shuffled, write_json
from quorumcache import SyncClient
from quorumcache.client.outbox.file import OutboxFile


def measure(
    call: Callable[[], object], finish: Callable[[], object], servers: list[int], seconds: float
) -> tuple[float, float]:
    """Return the mean time and the cost of a call, in microseconds."""
    count, began_s, used_s = 0, time.perf_counter(), time.process_time() + processor_s(servers)
    while (took_s := time.perf_counter() - began_s) < seconds:
        call()
        count += 1
    finish()
    return took_s / count * 1e6, (time.process_time() + processor_s(servers) - used_s) / count * 1e6


def compare(cache: SyncClient, nodes: list[int], directory: str, rounds: int, seconds: float) -> dict[str, float]:
    """Return the time and the cost of each side."""
    quick, safe = cache.outbox(directory, durability="process"), cache.outbox(directory)
    with redis_client() as redis:
        sides = {
            "redis-py": (lambda: redis.incr("visits"), bool, [redis.info("server")["process_id"]]),
            "direct": (lambda: cache.counter("visits").add(), bool, nodes),
            "outbox, process": (lambda: quick.counter("visits").add(), quick.flush, nodes),
            "outbox, power": (lambda: safe.counter("visits").add(), safe.flush, nodes),
        }
        taken = [{name: measure(*side, seconds) for name, side in shuffled(sides.items())} for _ in range(rounds)]
    return {
        f"{name}: {figure}, µs": median(each[name][at] for each in taken)
        for name in sides
        for at, figure in enumerate(("time", "cost"))
    }


def backlog(cache: SyncClient, directory: str, adds_count: int, counters_count: int) -> dict[str, float]:
    """Fill an outbox while its delivery is locked, and then deliver it."""
    outbox, keys = cache.outbox(directory, durability="process"), [f"page:{n}" for n in range(counters_count)]
    holder, before_kib = OutboxFile(directory), resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    with holder.turn():
        for number in range(adds_count):
            outbox.counter(keys[number % counters_count]).add()
        status, grown_kib = outbox.status(), resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before_kib
    began_s = time.perf_counter()
    outbox.flush()
    took_s = time.perf_counter() - began_s
    if not status.waiting == sum(cache.counter_values(keys).values()) == adds_count:
        raise SystemExit("the counters have a wrong sum")
    return {
        "backlog: file, KiB": status.used_bytes / 1024,
        "backlog: more memory, KiB": grown_kib,
        "backlog: delivery, s": took_s,
    }


def main() -> None:
    parser = arguments(__doc__.splitlines()[0])
    parser.add_argument("--adds", type=int, default=1_000_000, help="the size of the backlog")
    parser.add_argument("--counters", type=int, default=1000, help="the counters of the backlog")
    parser.add_argument("--rounds", type=int, default=5, help="how often the sides take turns")
    parser.set_defaults(seconds=1.0)
    options = parser.parse_args()
    with (
        tempfile.TemporaryDirectory(prefix="quorumcache-bench-") as directory,
        running_cluster(tls=options.tls) as cluster,
        SyncClient(cluster[0], key=cluster[1]) as cache,
    ):
        figures = backlog(cache, f"{directory}/backlog", options.adds, options.counters)
        figures |= compare(cache, cluster[2], f"{directory}/calls", options.rounds, options.seconds)
    for name, figure in figures.items():
        print(f"{name:30}{figure:10.1f}")
    write_json(options.json, figures)


if __name__ == "__main__":
    main()
