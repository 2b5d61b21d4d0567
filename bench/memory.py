"""Compares the memory that entries take in a node with the node's own accounting.

For each size of values and of batches, a new cluster is filled. The table has the growth of the node processes'
resident memory for each entry, and the growth that the nodes count.
`--exact` fills an exact namespace instead of a plain one. `--crdt` writes counters, or the members of sets.

Three options measure something else:

- `--churn MIB`: how far the memory of nodes with this limit grows, while clients write five times as much.
- `--states N`: the memory of a node with N entries: after clients wrote them, after a restart from SQLite, and after
  recovery from other nodes.
- `--parts`: the Python objects that a node keeps for an entry of 128 bytes, written in a batch of 64.

    python -m bench memory [--sizes 16,128,...] [--batches 1,8,...] [--exact | --crdt counters|sets] [--mib N]
    python -m bench memory --churn MIB | --states N | --parts
"""

import asyncio
import itertools
import shutil
import sys
from pathlib import Path
from typing import Any, Final

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

import aiohttp

from bench.cluster import arguments, run_loop, running_cluster, write_json
from bench.core import KEYS, Parties
from quorumcache.client import Client
from quorumcache.core.config import SignedConfiguration
from quorumcache.core.node.state import NodeLimits
from quorumcache.net.tls import NodePin
from quorumcache.testing import LocalCluster
from quorumcache.wire.keys import SigningKey

#: The most entries to write if each batch has only one entry, because such writes are slow.
ENTRIES_ALONE_MAX: Final = 15_000
WARM_ENTRIES: Final = 12_000
NODE: Final = 3
CRDTS: Final = ("counters", "sets")
MEMBERS_PER_SET: Final = 500


def resident_bytes(process: int) -> int:
    """Return a process's resident memory. Needs Linux."""
    pages = int(Path(f"/proc/{process}/statm").read_text(encoding="ascii").split()[1])
    return pages * 4096


async def accounted_bytes(signed: SignedConfiguration) -> list[int]:
    """Return the memory that each node counts for its entries and promises."""
    sizes = []
    async with aiohttp.ClientSession() as http:
        for node in signed.configuration.nodes:
            secure = node.address and NodePin(node)
            async with http.get(f"https://{node.address}/v1/status", ssl=secure or True) as response:
                sizes.append((await response.json())["bytes_used"])
    return sizes


async def add_to_crdt(client: Client, prefix: str, number: int) -> None:
    """Create a counter, or add a member to a set."""
    if client.namespace_name == "counters":
        await client.counter(f"{prefix}:{number:08}").add(1)
    else:
        await client.set_(f"{prefix}:{number // MEMBERS_PER_SET}").add(f"{prefix}:{number:08}")


async def fill(client: Client, prefix: str, value: bytes, batch: int, entries: int) -> None:
    """Write this many entries, in batches of this size."""
    for at in range(0, entries, batch):
        if client.namespace_name in CRDTS:
            await asyncio.gather(*(add_to_crdt(client, prefix, at + i) for i in range(batch)))
        elif batch == 1:
            await client.set(f"{prefix}:{at:08}", value)
        else:
            await client.set_many({f"{prefix}:{at + i:08}": value for i in range(batch)})


async def measure(
    signed: SignedConfiguration,
    writer: SigningKey,
    processes: list[int],
    size: int,
    batch: int,
    entries: int,
    namespace: str,
) -> tuple[float, float]:
    """Return the growth in bytes for each entry: of the nodes' resident memory, and in their own accounting."""
    value = bytes(size)
    async with await Client.connect(signed, key=writer, namespace=namespace) as client:
        # First write some entries that are not measured. They load code, and fill buffers and the cache of signatures.
        await fill(client, "warm", bytes(16), 64, WARM_ENTRIES)
        await fill(client, "warm", value, batch, max(2 * batch, min(entries // 4, (16 << 20) // (size + 700))))
        await asyncio.sleep(0.5)
        before = [resident_bytes(process) for process in processes]
        accounted_before = await accounted_bytes(signed)
        await fill(client, "user", value, batch, entries)
        await asyncio.sleep(0.5)
        after = [resident_bytes(process) for process in processes]
        accounted_after = await accounted_bytes(signed)
    stored = -(-entries // batch) * batch
    growth = sorted((b - a) / stored for a, b in zip(before, after, strict=True))
    accounted = [(b - a) / stored for a, b in zip(accounted_before, accounted_after, strict=True)]
    return sum(growth) / len(growth), sum(accounted) / len(accounted)


def table(sizes: list[int], batches: list[int], mib: int, namespace: str, *, tls: bool) -> dict[str, float]:
    """Measure all sizes, and print a table."""
    figures: dict[str, float] = {}
    print("| value, bytes | batch | entries | resident growth per entry | accounted | accounted / resident |")
    print("|---:|---:|---:|---:|---:|---:|")
    for size in sizes:
        for batch in batches:
            entries = (mib << 20) // (size + 700)
            if batch == 1:
                entries = min(entries, ENTRIES_ALONE_MAX)
            with running_cluster(f=1, tls=tls) as (signed, writer, processes):
                resident, accounted = run_loop(measure(signed, writer, processes, size, batch, entries, namespace))
            ratio = accounted / resident
            print(
                f"| {size:,} | {batch} | {entries:,} | {resident:,.0f} | {accounted:,.0f} | {ratio:.2f} |", flush=True
            )
            figures[f"{size}/{batch}"] = round(ratio, 3)
    return figures


def churn(mib: int, *, tls: bool) -> dict[str, float]:
    """Write five times as much as the nodes may keep, in values of different sizes.

    Return how far their memory grew.
    """

    async def run(signed: SignedConfiguration, writer: SigningKey, processes: list[int]) -> float:
        async with await Client.connect(signed, key=writer) as client:
            await fill(client, "warm", bytes(16), 64, WARM_ENTRIES)
            warm = min(await accounted_bytes(signed))
            before = [resident_bytes(process) for process in processes]
            most = [0] * len(processes)
            written = number = 0
            while written < 5 * mib << 20:
                values = {}
                for _ in range(64):
                    number += 1
                    # The sizes are powers of two from 16 B to 16 KiB, all equally frequent.
                    values[f"churn:{number:08}"] = bytes(16 << number * 7 % 11)
                await client.set_many(values)
                written += sum(map(len, values.values()))
                most = [max(m, resident_bytes(p)) for m, p in zip(most, processes, strict=True)]
            worst = max(m - b for m, b in zip(most, before, strict=True))
            told = max(await accounted_bytes(signed))
        print(
            f"room for {mib} MiB, {written >> 20} MiB written: resident memory grew by up to "
            f"{worst / (1 << 20):.1f} MiB while the accounting went from {warm / (1 << 20):.1f} to "
            f"{told / (1 << 20):.1f} MiB. The largest process had {max(most) >> 20} MiB"
        )
        return worst / (told - warm)

    with running_cluster(f=1, tls=tls, limits=NodeLimits(bytes_max=mib << 20)) as (signed, writer, processes):
        return {"churn_resident_per_accounted": round(run_loop(run(signed, writer, processes)), 3)}


async def states(entries: int, size: int, batch: int, storage: str, *, tls: bool) -> dict[str, float]:
    """Measure a node with this many entries: after clients wrote them, after a restart, and after recovery."""
    figures = {}
    async with LocalCluster(
        processes=True, storage=storage, shards=1024, bytes_max=16 << 30, tls=tls, namespaces=()
    ) as cluster:

        async def settled(count: int) -> dict[str, Any]:
            while True:
                try:
                    status = await cluster.status(NODE)
                except OSError:
                    status = {}
                if status and status["entries"] >= count and not status["shards_recovering"]:
                    await asyncio.sleep(3.0)  # Wait until the nodes have compared their shards and found no difference.
                    return await cluster.status(NODE)
                await asyncio.sleep(0.2)

        async def told(name: str) -> None:
            after = await settled(entries + WARM_ENTRIES)
            resident = (resident_bytes(cluster.pid(NODE)) - empty) / entries
            counted = (after["bytes_used"] - before["bytes_used"]) / entries
            print(f"| {storage} | {name} | {resident:,.0f} | {counted:,.0f} | {counted / resident:.2f} |", flush=True)
            figures[f"{storage}/{name}"] = round(counted / resident, 3)

        async with await cluster.client() as client:
            await fill(client, "warm", bytes(size), 64, WARM_ENTRIES)
            before = await settled(WARM_ENTRIES)
            empty = resident_bytes(cluster.pid(NODE))
            await fill(client, "user", bytes(size), batch, entries)
            # Measure while the client is connected, because its last commits may still be on their way.
            await told("filled")
        if storage == "sqlite":
            await cluster.kill(NODE)
            await cluster.restart(NODE)
            await told("started again")
        await cluster.kill(NODE)
        if storage == "sqlite":
            shutil.rmtree(cluster.data_directory(NODE))
        await cluster.restart(NODE)
        await told("recovered")
    return figures


def parts() -> dict[str, float]:
    """Print the bytes of each part of an entry. Python's allocator rounds each object up to a multiple of 16."""
    parties, numbers = Parties(1, real=False), itertools.count()
    for _ in range(KEYS // 64):
        parties.round(batch=64, writes=True, numbers=numbers)
    slots = parties.nodes[0].slots
    held, places = list(slots.current.values()), slots.memory.places
    batches = list({id(each.batch): each.batch for each in held}.values())
    signed = [part for each in batches for part in (each.signed, each.leaves)]
    objects = {
        "value and salt": [each.salted for each in held],
        "signed header": [each.header for each in held],
        "digest of the header": [each.digest for each in held],
        "key, for lookups": list(slots.current),
        "record that links these": held,
        "place in the order of eviction": [*places.values(), *(place.cost for place in places.values())],
        "two hash tables and the index": [slots.current, places, *(list(shard.slots) for shard in slots.shards)],
        "share of the batch's certificate and leaves": [*batches, *signed],
    }
    figures = {name: sum(-(-sys.getsizeof(x) // 16) * 16 for x in some) / KEYS for name, some in objects.items()}
    figures["sum"] = sum(figures.values())
    print("| part | bytes |\n|---|---:|", *(f"| {name} | {size:.0f} |" for name, size in figures.items()), sep="\n")
    return figures


def main() -> None:
    """Run the chosen measurement, and print it."""
    parser = arguments(__doc__ or "")
    parser.add_argument("--sizes", default="16,128,1024,8192,65536", metavar="BYTES")
    parser.add_argument("--batches", default="1,8,64,512", metavar="ENTRIES")
    namespace = parser.add_mutually_exclusive_group()
    namespace.add_argument("--exact", action="store_true", help="fill an exact namespace, as the Redis gateway does")
    namespace.add_argument("--crdt", choices=CRDTS, help="fill this namespace. Its entries have no values")
    parser.add_argument("--mib", type=int, default=32, metavar="N", help="how much to write for each row of the table")
    parser.add_argument(
        "--churn", type=int, default=0, metavar="MIB", help="instead: measure eviction with this memory limit"
    )
    parser.add_argument(
        "--states",
        type=int,
        default=0,
        metavar="ENTRIES",
        help="instead: measure a node that was filled, restarted, and recovered",
    )
    parser.add_argument("--parts", action="store_true", help="instead: list the objects of one entry")
    options = parser.parse_args()
    if options.parts:
        figures = parts()
    elif options.states:
        size, batch = int(options.sizes.split(",")[0]), int(options.batches.split(",")[0])
        figures = {}
        entries = options.states // batch * batch
        print(f"{entries:,} entries of {size:,} bytes, written in batches of {batch:,}")
        print("| storage | the node was | resident growth per entry | accounted | accounted / resident |")
        print("|---|---|---:|---:|---:|")
        for storage in ("memory", "sqlite"):
            figures |= run_loop(states(entries, size, batch, storage, tls=options.tls))
    elif options.churn:
        figures = churn(options.churn, tls=options.tls)
    else:
        sizes = [int(part) for part in options.sizes.split(",")]
        batches = [int(part) for part in options.batches.split(",")]
        namespace = options.crdt or ("exact" if options.exact else "default")
        figures = table(sizes, batches, options.mib, namespace, tls=options.tls)
    write_json(options.json, figures)


if __name__ == "__main__":
    main()
