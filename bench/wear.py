"""Compares the bytes and read time of worn keys at rest with those of fresh keys that have the same content."""

from __future__ import annotations

import argparse
import asyncio
import statistics
import sys
import time

from quorumcache import Client
from quorumcache.client.collections.any_type import handle_of
from quorumcache.testing import LocalCluster

REST_S = 35
READS = 300
STAFF = [f"staff:{number}" for number in range(10)]


async def write(client: Client, space: str, key: str, amount: int) -> None:
    if space == "counters":
        await client.counter(key).add(amount)
    elif space == "siblings":
        await client.siblings(key, merge=max).update(lambda count: (count or 0) + amount)
    else:
        await client.set_(key).add(*STAFF)


async def wear_out(cluster: LocalCluster, space: str, count: int) -> None:
    for done in range(0, count, 500 if space == "sets" else 1):
        if done % 500 == 0:
            print(f"\r{space}: {done:,} of {count:,}", end="", file=sys.stderr)
        async with Client(cluster.signed, key=cluster.writers["default"], serializer="json") as client:
            await write(client, space, "worn", 1)
            if space == "sets":
                guests = [f"guest:{done + number}" for number in range(500)]
                await client.set_("worn").add(*guests)
                await client.set_("worn").remove(*guests)
    print(f"\r{space}: resting for {REST_S} s      ", file=sys.stderr)
    await asyncio.sleep(REST_S)


async def measure(space: str, count: int, fault: str) -> None:
    async with LocalCluster(tls=False, byzantine={3: "stale"} if fault == "liar" else {}) as cluster:
        if fault == "dead":
            await cluster.kill(3)
        client = await cluster.client(namespace=space, serializer="json")
        await write(client, space, "anew", count)
        fresh_bytes = (await cluster.status(0))["bytes_used"]
        await wear_out(cluster, space, count)
        worn_bytes = (await cluster.status(0))["bytes_used"] - fresh_bytes
        times_ms: dict[str, list[float]] = {"anew": [], "worn": []}
        values = {}
        for key in list(times_ms) * READS:
            began_s = time.process_time()
            values[key] = (await handle_of(client._operations, key).snapshot()).value
            times_ms[key].append(1000 * (time.process_time() - began_s))
    if values["anew"] != values["worn"]:
        sys.exit(f"the keys differ: {values}")
    fresh_ms, worn_ms = map(statistics.median, times_ms.values())
    print(f"| {space} | {count:,} | {fresh_bytes:,} | {worn_bytes:,} | {fresh_ms:.2f} | {worn_ms:.2f} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--clients", type=int, default=10_000, help="client objects for the counter and the siblings")
    parser.add_argument("--members", type=int, default=200_000, help="members that enter and leave the set")
    parser.add_argument("--fault", choices=("none", "dead", "liar"), default="dead", help="of the fourth node")
    options = parser.parse_args()
    print("| key | history | bytes, fresh | bytes, worn | CPU ms of a read, fresh | worn |")
    for space, count in (("sets", options.members), ("counters", options.clients), ("siblings", options.clients)):
        asyncio.run(measure(space, count, options.fault))


if __name__ == "__main__":
    main()
