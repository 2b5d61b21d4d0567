"""Compares the calls of an outbox's copy with those of diskcache, and times its first copy and a change.

One thread makes blocking calls with values of 100 bytes. Each figure but the first copy is the median of the rounds.
A change counts from the start of another client's write until the copy shows it. Needs `pip install diskcache`.

    python -m bench kept [--keys 100 100000] [--rounds 9] [--no-tls] [--json PATH]
"""

import tempfile
import time
from collections.abc import Callable
from functools import partial
from itertools import batched
from statistics import median

import diskcache

from bench.cluster import arguments, running_cluster, shuffled, write_json
from quorumcache import SyncClient
from quorumcache.client.sync.outbox import SyncOutbox

_CALLS = 100
_VALUE = bytes(100)
_CHANGE_S_MAX = 30


def call_us(call: Callable[[str], object], keys: list[str]) -> float:
    """Return the mean time of `call`."""
    began_s = time.perf_counter()
    for key in keys:
        call(key)
    return (time.perf_counter() - began_s) / len(keys) * 1e6


def change_ms(office: SyncClient, site: SyncOutbox, key: str, value: bytes) -> float:
    """Return how long a write takes to reach the copy."""
    began_s = time.perf_counter()
    office.set(key, value)
    while site.get(key) != value:
        if time.perf_counter() > began_s + _CHANGE_S_MAX:
            raise SystemExit("a change has not reached the copy")
        time.sleep(0.001)
    return (time.perf_counter() - began_s) * 1e3


def measure(office: SyncClient, client: SyncClient, directory: str, count: int, rounds: int) -> dict[str, float]:
    """Return the figures for a copy of `count` keys."""
    keys = [f"{count}:{number}" for number in range(count)]
    with diskcache.Cache(f"{directory}/peer") as peer:
        for some in batched(keys, 5000, strict=False):
            office.set_many(dict.fromkeys(some, _VALUE))
        for key in keys:
            peer.set(key, _VALUE)
        began_s = time.perf_counter()
        site = client.outbox(f"{directory}/site", keep={"default": [f"{count}:"]}, durability="process")
        site.flush()
        figures = {"first copy, s": time.perf_counter() - began_s}
        figures["a change, ms"] = median(change_ms(office, site, keys[0], b"%d" % x) for x in range(rounds))
        sides: dict[str, Callable[[str], object]] = {
            "get, µs": site.get,
            "set, µs": partial(site.set, value=_VALUE),
            "diskcache's get, µs": peer.get,
            "diskcache's set, µs": partial(peer.set, value=_VALUE),
        }
        taken: dict[str, list[float]] = {name: [] for name in sides}
        for name in (name for _ in range(rounds) for name in shuffled(sides)):
            taken[name].append(call_us(sides[name], keys[:: max(1, count // _CALLS)]))
            site.flush()
    return figures | {name: median(times) for name, times in taken.items()}


def main() -> None:
    parser = arguments(__doc__.splitlines()[0])
    parser.add_argument("--keys", type=int, nargs="+", default=[100, 100_000], help="the sizes of the copies")
    parser.add_argument("--rounds", type=int, default=9, help="how often the sides take turns")
    options = parser.parse_args()
    figures = {}
    for count in options.keys:
        with (
            tempfile.TemporaryDirectory(prefix="quorumcache-bench-") as directory,
            running_cluster(tls=options.tls) as cluster,
            SyncClient(cluster[0], key=cluster[1]) as office,
            SyncClient(cluster[0], key=cluster[1]) as client,
        ):
            for name, figure in measure(office, client, directory, count, options.rounds).items():
                figures[f"{count} keys: {name}"] = figure
                print(f"{count:7} keys: {name:22}{figure:10.2f}", flush=True)
    write_json(options.json, figures)


if __name__ == "__main__":
    main()
