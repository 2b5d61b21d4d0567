"""Compares the pages of a Django site on quorumcache and on Django's Redis backend. It prints milliseconds.

django-pages.json has the cache calls of a site with Wagtail, allauth and axes, without and with cached queries. The
sides take turns, and each ratio is the median of the rounds' ratios. The last line compares a request with one read
inside and outside a scope. Needs Django and redis-server.

    python -m bench pages [--rounds 15] [--only WORD] [--distance-ms MS] [--storage KIND] [--no-tls] [--json PATH]
"""

import json
import time
from collections import defaultdict
from contextlib import nullcontext
from pathlib import Path
from statistics import median
from typing import Any, Final

from django.conf import settings
from django.core.cache.backends.redis import RedisCache

from bench.blocking import redis_client
from bench.cluster import STORAGES, arguments, running_cluster, shuffled, write_json
from quorumcache.frameworks.clients import close_all
from quorumcache.frameworks.django import QuorumCache

#: Site -> page -> its calls, each a method and its keys. A page finds what the pages before it have stored.
SITES: Final[dict[str, dict[str, list[str]]]] = json.loads(Path(__file__).with_name("django-pages.json").read_text())
_VALUE: Final = "x" * 200
_PAIRS_PER_ROUND: Final = 100


def play(cache: Any, calls: list[str], *, is_scoped: bool) -> float:
    """Make the calls of one page, and return its milliseconds."""
    began_s = time.monotonic()
    with cache.scope(defer_writes=True) if is_scoped else nullcontext():
        for name, *keys in map(str.split, calls):
            if name in ("set", "add"):
                getattr(cache, name)(keys[0], 1 if name == "add" else _VALUE)
            elif name == "set_many":
                cache.set_many(dict.fromkeys(keys, _VALUE))
            else:
                getattr(cache, name)(keys if name == "get_many" else keys[0])
    return 1000 * (time.monotonic() - began_s)


def measure(sides: dict[str, Any], pages: dict[str, list[str]], rounds: int) -> dict[str, dict[str, list[float]]]:
    """Return the milliseconds of each page on each side, for each round."""
    times: dict[str, dict[str, list[float]]] = {page: defaultdict(list) for page in pages}
    for _ in range(rounds):
        for side in shuffled(sides):
            sides[side].clear()
            for page, calls in pages.items():
                times[page][side].append(play(sides[side], calls, is_scoped=side == "scope"))
    return times


def one_read_ratio(cache: QuorumCache, pairs: int) -> float:
    """Return the time of a request with one read in a scope, divided by that outside. The client has 256 copies."""
    play(cache, [f"get part{number}" for number in range(300)], is_scoped=True)
    cache.set("session", _VALUE)
    times = [[play(cache, ["get session"], is_scoped=each) for each in (True, False)] for _ in range(pairs)]
    return median(inside for inside, _ in times) / median(outside for _, outside in times)


def main() -> None:
    parser = arguments(__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=15, help="how often the sides take turns")
    parser.add_argument("--only", default="", metavar="WORD", help="play only the pages with this word in their name")
    parser.add_argument("--distance-ms", type=int, default=0, metavar="MS", help="the round trip to the nodes")
    parser.add_argument("--storage", choices=STORAGES, default="sqlite-process", help="where nodes keep entries")
    options, figures = parser.parse_args(), {}
    settings.configure()
    distances_ms = [options.distance_ms] * 4 if options.distance_ms else []
    cluster = running_cluster(tls=options.tls, storage=options.storage, distances_ms=distances_ms)
    with cluster as (signed, writer, _), redis_client() as redis:
        ours = QuorumCache("", {"OPTIONS": {"cluster": signed, "key": writer}})
        theirs = RedisCache(f"redis://127.0.0.1:{redis.get_connection_kwargs()['port']}", {})
        print(f"{'page':48} {'calls':>5} {'Redis':>7} {'ours':>7} {'in a scope':>10} {'scope/Redis':>11}")
        for site, every in SITES.items():
            pages = {page: calls for page, calls in every.items() if options.only in page}
            for page, times in measure({"Redis": theirs, "plain": ours, "scope": ours}, pages, options.rounds).items():
                ratio = median(a / b for a, b in zip(times["scope"], times["Redis"], strict=True))
                row = figures[name := f"{site}, {page}"] = {side: median(each) for side, each in times.items()}
                line = f"{name:48} {len(pages[page]):5} {row['Redis']:7.1f} {row['plain']:7.1f} {row['scope']:10.1f}"
                print(f"{line} {ratio:11.2f}", flush=True)
        figures["one read"] = {"ratio": (ratio := one_read_ratio(ours, _PAIRS_PER_ROUND * options.rounds))}
        print(f"A request with one read takes {ratio:.2f} times as long in a scope.")
        close_all()
    write_json(options.json, figures)


if __name__ == "__main__":
    main()
