"""Measures how many groups a cluster has, how even its load is, and how much data moves when a node joins or leaves.

    python -m bench placement [--f F] [--zones Z] [--clusters C] [--json PATH]

docs/internals/decisions/0028-rendezvous-placement.md explains the columns.
Each result is the mean of C clusters with different keys.
"""

import argparse
import statistics
import sys
from collections import Counter
from hashlib import blake2b
from itertools import product
from pathlib import Path
from typing import Final

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from bench.cluster import write_json
from quorumcache.core.placement import groups_for, team_for, teams_for

#: The numbers of nodes and of shards.
SIZES: Final = ((6, 1024), (8, 1024), (10, 1024), (30, 2048), (100, 8192))


def _key(cluster: int, node: int) -> bytes:
    return blake2b(b"cluster %d node %d" % (cluster, node), digest_size=32).digest()


def _groups(cluster: int, teams: dict[int, int], zones: int, shards: int, n: int) -> list[frozenset[int]]:
    """Return the members of each shard. `teams` maps a node's number to its team. Node i is in zone i % zones."""
    numbers = list(teams)
    keys, names = [_key(cluster, i) for i in numbers], [str(i % zones) for i in numbers]
    groups = groups_for(keys, [1] * len(keys), names, shards=shards, n=n, teams=list(teams.values()))
    return [frozenset(numbers[place] for place in group) for group in groups]


def measure(cluster: int, nodes: int, zones: int, shards: int, n: int, *, has_teams: bool) -> dict[str, float]:
    """Return the figures of one cluster."""
    names = [str(i % zones) for i in range(nodes + 1)]
    teams = dict(enumerate(teams_for(names[:nodes], n) if has_teams else [0] * nodes))
    before = _groups(cluster, teams, zones, shards, n)
    loads = Counter(member for group in before for member in group)

    def moved(changed: dict[int, int]) -> int:
        after = _groups(cluster, changed, zones, shards, n)
        return sum(len(new - old) for old, new in zip(before, after, strict=True))

    new_team = team_for(nodes, [*teams.values(), 0], names, n) if has_teams else 0
    leaving = cluster % nodes
    return {
        "groups": len(set(before)),
        "max / mean": max(loads.values()) * nodes / (shards * n),
        "a node joins": moved(teams | {nodes: new_team}) * (nodes + 1) / (shards * n),
        "a node leaves": moved({i: team for i, team in teams.items() if i != leaving}) / loads[leaving],
    }


def main() -> None:
    """Run all measurements, and print a table."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter, allow_abbrev=False
    )
    parser.add_argument("--f", type=int, default=1)
    parser.add_argument("--zones", type=int, default=1, metavar="Z")
    parser.add_argument("--clusters", type=int, default=5, metavar="C")
    parser.add_argument("--json", type=Path, metavar="PATH")
    options = parser.parse_args()
    n, rows = 3 * options.f + 1, []
    print("| nodes | teams | groups | max / mean | a node joins | a node leaves |\n|---:|---|---:|---:|---:|---:|")
    for (nodes, shards), has_teams in product(SIZES, (True, False)):
        if nodes <= n:
            continue
        found = [measure(i, nodes, options.zones, shards, n, has_teams=has_teams) for i in range(options.clusters)]
        means = {name: statistics.mean(each[name] for each in found) for name in found[0]}
        rows.append({"nodes": nodes, "shards": shards, "teams": has_teams, **means})
        groups, *others = means.values()
        cells = [str(nodes), "yes" if has_teams else "no", f"{groups:,.0f}", *(f"{x:.2f}" for x in others)]
        print(f"| {' | '.join(cells)} |", flush=True)
    write_json(options.json, {"rows": rows})


if __name__ == "__main__":
    main()
