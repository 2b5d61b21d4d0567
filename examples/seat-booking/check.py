"""Shows that an ordinary test misses the bug, that `sim.check` finds it, and that the mend passes."""

import asyncio
import sys
from functools import partial

from booking import book, book_naively, insist

import sim
from quorumcache.testing import LocalCluster


async def two_buyers(cluster, way):
    first, second = [await cluster.client(namespace="exact", serializer="str") for _ in range(2)]
    ada = asyncio.create_task(insist(way, first, "12A", "Ada"))
    await asyncio.wait([ada], timeout=4)  # Bob comes when Ada is done, or after four seconds.
    sold = [await insist(way, second, "12A", "Bob"), await ada]
    assert sum(sold) == 1, f"seat 12A was sold {sum(sold)} times"


async def ordinary_test():
    async with LocalCluster() as cluster:
        await two_buyers(cluster, book_naively)


if __name__ == "__main__":
    asyncio.run(ordinary_test())
    print("1. book_naively passes an ordinary test with real nodes.\n", flush=True)
    try:
        sim.check(partial(two_buyers, way=book_naively))
    except AssertionError as report:
        print(f"2. sim.check finds its bug:\n\n{report}\n", flush=True)
    else:
        sys.exit("sim.check has missed the bug")
    print(f"3. book passes {len(sim.check(partial(two_buyers, way=book)))} seeds.")
