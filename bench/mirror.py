"""Measures a mirror of 1,000 and of 10,000 keys: the time to start, the memory, and the traffic at rest.

Keys have 10 bytes and values 100, on four nodes. The traffic is that of all the client's connections in both
directions, as Linux counts it. It is the mean over one `refresh` of 60 s.

    python -m bench mirror [--no-tls] [--json PATH]
"""

import asyncio
import gc
import socket
import struct
import sys
import time
import tracemalloc
from contextlib import suppress
from pathlib import Path
from statistics import median

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from bench.cluster import arguments, run_loop, running_cluster, write_json
from quorumcache.client import Client
from quorumcache.client.mirror.mapping import REFRESH_S
from quorumcache.core.config import SignedConfiguration
from quorumcache.wire.keys import SigningKey

COUNTS = (1000, 10_000)
VALUE = bytes(range(100))
ROUNDS = 5
#: `tcpi_bytes_acked` and `tcpi_bytes_received` in Linux's `struct tcp_info`.
TCP_BYTES = struct.Struct("120xQQ")


def traffic_bytes() -> int:
    """Return how many bytes the open TCP connections of this process have sent and received."""
    total = 0
    for path in Path("/proc/self/fd").iterdir():
        with suppress(OSError), socket.fromfd(int(path.name), socket.AF_INET, socket.SOCK_STREAM) as connection:
            total += sum(TCP_BYTES.unpack(connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, TCP_BYTES.size)))
    return total


async def start_s(client: Client, prefix: str) -> float:
    """Return how long a mirror takes to start."""
    began_s = time.perf_counter()
    async with client.mirror(prefix):
        return time.perf_counter() - began_s


async def memory_bytes(client: Client, prefix: str) -> int:
    """Return the memory of the Python objects that a mirror keeps."""
    tracemalloc.start()
    async with client.mirror(prefix):
        gc.collect()
        used, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    return used


async def resting_bytes_per_s(client: Client, prefix: str) -> float:
    """Return the traffic of a mirror whose keys do not change."""
    async with client.mirror(prefix):
        await asyncio.sleep(REFRESH_S / 10)  # The measured time then has one whole listing.
        before = traffic_bytes()
        await asyncio.sleep(REFRESH_S)
        return (traffic_bytes() - before) / REFRESH_S


async def measure(signed: SignedConfiguration, writer: SigningKey) -> dict[str, float]:
    """Print the table, and return its figures."""
    figures = {}
    print("| keys | start | memory | traffic at rest |\n|---|---|---|---|")
    for number, count in enumerate(COUNTS):
        prefix = f"k{number}:"
        async with Client(signed, key=writer) as client:
            await client.set_many({f"{prefix}{key:07}": VALUE for key in range(count)})
        async with Client(signed, key=writer) as client:
            took_s = median([await start_s(client, prefix) for _ in range(ROUNDS)])
            used = await memory_bytes(client, prefix)
            rate = await resting_bytes_per_s(client, prefix)
        print(f"| {count:,} | {took_s * 1e3:.0f} ms | {used / 1e6:.1f} MB | {rate / 1e3:.1f} kB/s |", flush=True)
        figures |= {f"start_s_{count}": took_s, f"memory_bytes_{count}": used, f"bytes_per_s_{count}": rate}
    return figures


def main() -> None:
    given = arguments(__doc__).parse_args()
    with running_cluster(tls=given.tls) as (signed, writer, _):
        write_json(given.json, run_loop(measure(signed, writer)))


if __name__ == "__main__":
    main()
