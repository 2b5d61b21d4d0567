"""A process that writes behind as fast as it can, and prints each acknowledged write, until it is killed.

Its arguments are the file of the queue, the file of the database, and the first number. Each line has a key and a
number.
"""

import asyncio
import sys
import time

from quorumcache.client.backing import SqliteStore, WriteBehind
from tests.client.backing.fake_client import FakeCache, FakeClient

WRITERS = 20


async def main(queue: str, database: str, first: int) -> None:
    memory = FakeCache()
    memory.clock_us = time.time_ns() // 1000
    client = FakeClient(memory).as_client()  # The cache dies with the process, so it need not be real.
    store = SqliteStore(database)
    cache = WriteBehind(client, store, queue=queue, durability="process", delay=0.005, batch_max=20)
    print("ready", flush=True)

    async def write(writer: int) -> None:
        number = first
        while True:
            number += 1
            await cache.set(f"k{writer}", b"%d" % number)
            print(f"k{writer} {number}", flush=True)

    await asyncio.gather(*(write(writer) for writer in range(WRITERS)))


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], sys.argv[2], int(sys.argv[3])))
