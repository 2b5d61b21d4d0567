"""Compares the hit ratio of the nodes' eviction with FIFO, LRU, W-TinyLFU, S3-FIFO and Belady. Prints a Markdown table.

    python -m bench eviction [TRACE ...] [--memory 1,10,30] [--json PATH]

A line of a trace has a key, or a time, an object and its size in bytes (see `quorumcache replay`).

This program also makes random traces that resemble Twitter's production caches. They have the same Zipf's alpha, share
of objects that are requested once, and mean number of requests for an object. The source is Yang, Yue, Rashmi: OSDI
2020, and their table of March 2020.
"""

import argparse
import random
import sys
import time
from collections.abc import Iterator
from itertools import accumulate
from pathlib import Path
from typing import Final

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from bench.cluster import write_json
from bench.policies import SIMULATIONS, Request
from quorumcache.cli.trace import read_trace

#: Twitter's cluster -> Zipf's alpha, the percentage of objects that are requested once, the requests for each object.
TWITTER: Final = {"4": (1.1004, 29.33, 26.5), "19": (0.735, 7.46, 4.7), "52": (1.2117, 19.36, 32.6)}
DRAWN_REQUESTS: Final = 200_000


def zipf(alpha: float, once_percent: float, frequency: float, seed: int) -> list[Request]:
    """Return a random trace with these properties. All objects have the same size."""
    draw = random.Random(seed)
    objects = round(DRAWN_REQUESTS / frequency)
    once = round(objects * once_percent / 100)
    weights = list(accumulate(1 / rank**alpha for rank in range(1, objects - once + 1)))
    names = [f"z{i}" for i in range(objects - once)]
    requests = draw.choices(names, cum_weights=weights, k=DRAWN_REQUESTS - once)
    requests += [f"once{i}" for i in range(once)]
    draw.shuffle(requests)
    return [(name, 128) for name in requests]


def with_scans(requests: list[Request], scans: int) -> list[Request]:
    """Return the trace with scans in between. A scan requests many objects that occur nowhere else, once each.

    The scans together have as many requests as the trace.
    """
    size = len(requests) // scans
    mixed: list[Request] = []
    for number in range(scans):
        mixed += requests[number * size : (number + 1) * size]
        mixed += [(f"scan {number} {i}", requests[0][1]) for i in range(size)]
    return mixed


def traces(paths: list[Path]) -> Iterator[tuple[str, list[Request]]]:
    """Yield the name and the requests of each trace."""
    for path in paths:
        requests = [(request.key, request.size_bytes) for request in read_trace(path)]
        name = path.name.split(".")[0]
        yield name, requests
        if len({size for _, size in requests}) == 1:
            yield f"{name} with scans", with_scans(requests, 10)
    for cluster, figures in TWITTER.items():
        yield f"like Twitter's cluster {cluster}", zipf(*figures, seed=int(cluster))


def rows(paths: list[Path], percents: list[float]) -> Iterator[dict[str, float | str]]:
    """Yield a row for each trace and memory size, with the hit ratio of each policy."""
    for name, requests in traces(paths):
        sizes = dict(requests)
        total = sum(sizes.values())
        for percent in percents:
            row: dict[str, float | str] = {"trace": name, "memory": percent}
            for policy, simulate in SIMULATIONS.items():
                row[policy] = simulate(requests, max(1, int(total * percent / 100))) / len(requests)
            yield row


def main() -> None:
    """Run the simulations, and print the table."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter, allow_abbrev=False
    )
    parser.add_argument("traces", nargs="*", type=Path, metavar="TRACE")
    parser.add_argument(
        "--memory", default="1,10,30", metavar="PERCENTS", help="memory sizes, in percent of the data's bytes"
    )
    parser.add_argument("--json", type=Path, metavar="PATH")
    options = parser.parse_args()
    percents = [float(part) for part in options.memory.split(",")]
    print(f"| trace | memory | {' | '.join(SIMULATIONS)} |")
    print(f"|---|---:|{'---:|' * len(SIMULATIONS)}")
    found = []
    began = time.perf_counter()
    for row in rows(options.traces, percents):
        found.append(row)
        ratios = " | ".join(f"{row[policy]:.1%}" for policy in SIMULATIONS)
        print(f"| {row['trace']} | {row['memory']:g} % | {ratios} |", flush=True)
    print(f"\n{time.perf_counter() - began:.0f} s", file=sys.stderr)
    write_json(options.json, {"rows": found})


if __name__ == "__main__":
    main()
