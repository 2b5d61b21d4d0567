"""Measures the processor time of `get` with and without `verify=True`: 64 tasks, values of 128 bytes, four nodes.

Each row has the median of several rounds, each with a new client.

    python -m bench verify [--no-tls] [--json PATH]
"""

import asyncio
import random
import sys
import time
from pathlib import Path
from statistics import median

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from bench.cluster import arguments, run_loop, running_cluster, shuffled, write_json
from quorumcache.client import Client
from quorumcache.core.config import SignedConfiguration
from quorumcache.wire.keys import SigningKey

VALUE = bytes(range(128))
TASKS = 64
ROUNDS = 7


def used_s(pids: list[int]) -> float:
    """Return the processor time of the main threads of these processes. It needs Linux."""
    return sum(int(Path(f"/proc/{pid}/schedstat").read_text().split()[0]) for pid in pids) / 1e9


async def cost_us(client: Client, keys: list[str], pids: list[int]) -> tuple[float, float]:
    """Get each key once. Return the processor time for each, in the client and in all processes."""
    left = iter(keys)

    async def task() -> None:
        for key in left:
            assert await client.get(key) == VALUE

    own_s, nodes_s = time.process_time(), used_s(pids)
    await asyncio.gather(*[task() for _ in range(TASKS)])
    own_s, nodes_s = time.process_time() - own_s, used_s(pids) - nodes_s
    return own_s / len(keys) * 1e6, (own_s + nodes_s) / len(keys) * 1e6


async def measure(signed: SignedConfiguration, writer: SigningKey, pids: list[int]) -> dict[str, float]:
    """Print the table, and return its ratios."""
    figures = {}
    print(f"{'us for each get':34}{'client':>8}{'verify':>8}{'ratio':>7}{'all':>8}{'verify':>8}{'ratio':>7}")
    for batch, count in ((64, 8192), (1024, 8192), (1, 1024)):
        keys = [f"key-{batch}-{number}" for number in range(count)]
        async with Client(signed, key=writer) as client:
            for at in range(0, count, batch):
                await client.set_many(dict.fromkeys(keys[at : at + batch], VALUE))
        random.Random(0).shuffle(keys)
        costs: dict[tuple[str, bool], list[tuple[float, float]]] = {}
        for verify in shuffled((False, True) * ROUNDS):
            async with Client(signed, key=writer, verify=verify) as client:
                for turn in ("first", "second"):
                    costs.setdefault((turn, verify), []).append(await cost_us(client, keys, pids))
        for turn in ("first", "second"):
            line = f"{f'{turn} read, batches of {batch}':34}"
            for part, name in enumerate(("client", "all")):
                plain, checked = (median(cost[part] for cost in costs[turn, verify]) for verify in (False, True))
                figures[f"verify_{turn}_{batch}_{name}_ratio"] = round(checked / plain, 2)
                line += f"{plain:8.1f}{checked:8.1f}{checked / plain:7.2f}"
            print(line)
    return figures


def main() -> None:
    """Run the measurement."""
    options = arguments(__doc__ or "").parse_args()
    with running_cluster(f=1, tls=options.tls) as (signed, writer, pids):
        write_json(options.json, run_loop(measure(signed, writer, pids)))


if __name__ == "__main__":
    main()
