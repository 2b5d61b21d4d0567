"""Compares `SyncClient` with blocking redis-py, and with an earlier commit. It prints calls a second, and ratios.

Threads get and set values of 128 bytes, each with its own key, over one shared client. Each commit runs its own four
node processes. The sides take turns, and each ratio is the median of the rounds' ratios. The last column has the
processor time of a call, in the client and the nodes together. Needs Linux, git and redis-server.

    python -m bench blocking [--before COMMIT] [--threads 1 16] [--rounds 7] [--seconds S] [--no-tls] [--json PATH]
"""

import contextlib
import os
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from statistics import median
from typing import Any, Final

ROOT: Final = Path(__file__).resolve().parent.parent
#: Names the source tree that a side's process measures.
TREE_VARIABLE: Final = "QUORUMCACHE_BENCH_TREE"
sys.path.insert(0, os.environ.get(TREE_VARIABLE, str(ROOT)))

from bench.cluster import arguments, free_ports, processor_s, running_cluster, shuffled, write_json  # noqa: E402
from bench.peers import running  # noqa: E402
from quorumcache import SyncClient  # noqa: E402

VALUE_128: Final = bytes(128)
#: Takes an operation, a number of threads and seconds. Returns calls a second, and processor seconds for each call.
Side = Callable[[str, int, float], tuple[float, float]]


def measure(client: Any, servers: list[int], operation: str, threads_count: int, seconds: float) -> tuple[float, float]:
    """Do the work of a `Side` with this client. `servers` has the ids of the servers' processes."""
    counts: list[int] = []

    def work(key: str, end_s: float) -> None:
        call, given, count = getattr(client, operation), (key, VALUE_128) if operation == "set" else (key,), 0
        while time.perf_counter() < end_s:
            if call(*given) != VALUE_128 and operation == "get":
                raise RuntimeError(f"a wrong value of {key}")
            count += 1
        counts.append(count)

    keys = [f"key:{number}" for number in range(threads_count)]
    for length_s in (0.25, seconds):  # The first pass warms up.
        for key in keys:
            client.set(key, VALUE_128)
        counts.clear()
        began_s, used_s = time.perf_counter(), time.process_time() + processor_s(servers)
        threads = [threading.Thread(target=work, args=(key, began_s + length_s)) for key in keys]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        if len(counts) != threads_count:
            raise SystemExit("a thread failed")
    used_s = time.process_time() + processor_s(servers) - used_s
    return sum(counts) / (time.perf_counter() - began_s), used_s / sum(counts)


def serve_side(tls: bool) -> None:
    """Start a cluster, and measure whatever the standard input asks for."""
    with running_cluster(tls=tls) as (signed, writer, nodes), SyncClient(signed, key=writer) as client:
        for line in sys.stdin:
            operation, threads_count, seconds = line.split()
            print(*measure(client, nodes, operation, int(threads_count), float(seconds)), flush=True)


@contextlib.contextmanager
def side_of(tree: Path | str, tls: bool) -> Iterator[Side]:
    """Run the client and the nodes of a source tree in processes of their own."""
    command = [sys.executable, __file__, "--side", *([] if tls else ["--no-tls"])]
    environment = os.environ | {TREE_VARIABLE: str(tree)}
    with subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as side:

        def ask(operation: str, threads_count: int, seconds: float) -> tuple[float, float]:
            assert side.stdin is not None
            assert side.stdout is not None
            print(operation, threads_count, seconds, file=side.stdin, flush=True)
            if not (answer := side.stdout.readline().split()):
                raise SystemExit(f"the measurement of {tree} failed")
            return float(answer[0]), float(answer[1])

        ask("get", 1, 0.1)
        yield ask


@contextlib.contextmanager
def redis_client() -> Iterator[Any]:
    """Run a Redis server, and yield a client of redis-py."""
    import redis

    (port,) = free_ports(1)
    server = ["redis-server", "--port", str(port), "--bind", "127.0.0.1", "--save", "", "--appendonly", "no"]
    with running(server), redis.Redis("127.0.0.1", port) as client:
        for _ in range(100):
            with contextlib.suppress(redis.ConnectionError):
                if client.ping():
                    break
            time.sleep(0.1)
        yield client


@contextlib.contextmanager
def redis_side() -> Iterator[Side]:
    """Run a Redis server, with redis-py in this process."""
    with redis_client() as client:
        process = client.info("server")["process_id"]
        yield lambda *asked: measure(client, [process], *asked)


def main() -> None:
    parser = arguments(__doc__.splitlines()[0])
    parser.add_argument("--before", metavar="COMMIT", help="also measure this commit")
    parser.add_argument("--threads", type=int, nargs="+", default=[1, 16], help="the numbers of threads")
    parser.add_argument("--rounds", type=int, default=7, help="how often the sides take turns")
    parser.add_argument("--side", action="store_true", help="internal: be the process of one side")
    parser.set_defaults(seconds=1.0)
    options = parser.parse_args()
    if options.side:
        serve_side(options.tls)
        return
    figures: dict[str, Any] = {}
    with contextlib.ExitStack() as stack:
        sides = {"SyncClient": stack.enter_context(side_of(ROOT, options.tls))}
        if options.before:
            tree = stack.enter_context(tempfile.TemporaryDirectory(prefix="quorumcache-bench-"))
            archive = ["git", "-C", str(ROOT), "archive", "--end-of-options", options.before, "quorumcache", "bench"]
            subprocess.run(["tar", "-xC", tree], input=subprocess.check_output(archive), check=True)
            sides[options.before] = stack.enter_context(side_of(tree, options.tls))
        sides["redis-py"] = stack.enter_context(redis_side())
        print(f"{'call':4} {'threads':>7} {'side':12} {'calls/s':>8} {'SyncClient/side':>16} {'(range)':>14} {'µs':>6}")
        for threads_count in options.threads:
            for operation in ("get", "set"):
                rounds: dict[str, list[tuple[float, float]]] = {name: [] for name in sides}
                for _ in range(options.rounds):
                    for name in shuffled(sides):
                        rounds[name].append(sides[name](operation, threads_count, options.seconds))
                for name, theirs in rounds.items():
                    ratios = [ours[0] / other[0] for ours, other in zip(rounds["SyncClient"], theirs, strict=True)]
                    rate, cost_us = median(each[0] for each in theirs), median(each[1] for each in theirs) * 1e6
                    spread = f"({min(ratios):.2f} to {max(ratios):.2f})"
                    line = f"{operation:4} {threads_count:7} {name:12} {rate:8.0f} {median(ratios):16.3f} {spread:>14}"
                    print(f"{line} {cost_us:6.0f}", flush=True)
                    figures[f"{operation} {threads_count} {name}"] = {"rate": rate, "ratios": ratios, "us": cost_us}
    write_json(options.json, figures)


if __name__ == "__main__":
    main()
