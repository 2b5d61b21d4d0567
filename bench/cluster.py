"""Starts a cluster of node processes on this machine for the benchmarks, and prints and stores their results."""

import argparse
import asyncio
import json
import multiprocessing
import os
import random
import tempfile
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from multiprocessing.synchronize import Event
from pathlib import Path
from typing import Any

from bench.delays import Route, running_proxy
from quorumcache.cli.event_loops import run_loop as run_loop
from quorumcache.core.config import (
    Configuration,
    NamespaceInfo,
    NodeInfo,
    SignedConfiguration,
    WriterInfo,
)
from quorumcache.core.config.first import new_configuration
from quorumcache.core.node.state import NodeLimits
from quorumcache.files.founding import NAMESPACES
from quorumcache.net.serving.http_server import free_ports
from quorumcache.node import RunningNode
from quorumcache.node.garbage_collection import collect_seldom, freeze_existing_objects
from quorumcache.storage import storage_of
from quorumcache.wire.keys import SigningKey

#: The kinds of storage. `process` and `power` say what entries in SQLite survive: a crash of the process, or a power
#: cut.
STORAGES = ("memory", "sqlite-process", "sqlite-power")


def make_cluster(
    f: int,
    *,
    tls: bool = True,
    nodes: int = 0,
    shards: int = 1024,
    teams: bool = True,
    more: Sequence[NamespaceInfo] = (),
    writers: Sequence[WriterInfo] = (),
) -> tuple[SignedConfiguration, list[SigningKey], SigningKey]:
    """Return a signed configuration for nodes on loopback, the nodes' keys, and a writer's key.

    `nodes` is the number of nodes, 0 for 3f+1. `more` and `writers` add to the usual namespaces and writer.
    """
    count = nodes or 3 * f + 1
    keys = [SigningKey.generate() for _ in range(count)]
    writer, admin = SigningKey.generate(), SigningKey.generate()
    listed = tuple(
        NodeInfo(i, f"n{i}", key.public, f"127.0.0.1:{port}")
        for i, (key, port) in enumerate(zip(keys, free_ports(count), strict=True))
    )
    configuration = new_configuration(
        f,
        listed,
        namespaces=(*NAMESPACES, *(NamespaceInfo(f"ack{ack}", mode="primary", ack=ack) for ack in (1, 2)), *more),
        writers=(WriterInfo("bench", writer.public), *writers),
        reader=None,
        shards=shards,
        cluster_id="bench",
        max_skew_us=100_000,
        tls=tls,
        admins=(admin.public,),
        admins_needed=1,
    )
    if not teams:
        configuration = replace(configuration, nodes=listed)
    unsigned = SignedConfiguration(configuration, ())
    signed = SignedConfiguration(configuration, ((admin.public, admin.sign(unsigned.signed_message)),))
    return signed, keys, writer


def processor_s(processes: list[int]) -> float:
    """Return the processor time in seconds that these processes have used so far. Needs Linux."""
    ticks = 0
    for process in processes:
        fields = Path(f"/proc/{process}/stat").read_text(encoding="ascii").rpartition(")")[2].split()
        ticks += int(fields[11]) + int(fields[12])
    return ticks / os.sysconf("SC_CLK_TCK")


def _node_process(
    configuration: Configuration,
    seed: bytes,
    limits: NodeLimits | None,
    ready: Event,
    stop: Event,
    directory: Path | None,
    durability: str,
    port: int | None,
) -> None:
    async def main() -> None:
        collect_seldom()  # `quorumcache node` does the same.
        storage = storage_of("memory" if directory is None else "sqlite", directory, durability)
        node = RunningNode(configuration, SigningKey(seed), port=port, limits=limits, storage=storage, is_unused=True)
        await node.start()
        freeze_existing_objects()
        ready.set()
        await asyncio.get_running_loop().run_in_executor(None, stop.wait)
        await node.stop()

    run_loop(main())


@contextmanager
def running_cluster(
    f: int = 1,
    *,
    tls: bool = True,
    storage: str = "memory",
    limits: NodeLimits | None = None,
    nodes: int = 0,
    shards: int = 1024,
    teams: bool = True,
    more: Sequence[NamespaceInfo] = (),
    writers: Sequence[WriterInfo] = (),
    distances_ms: Sequence[int] = (),
) -> Iterator[tuple[SignedConfiguration, SigningKey, list[int]]]:
    """Run a cluster of node processes. Yields its signed configuration, a writer's key, and the process ids.

    `storage` is one of `STORAGES`. Stored entries are deleted at the end. `distances_ms` has a round trip for each
    node. If it is given, a proxy listens at the nodes' addresses, and delays all connections to them.
    """
    signed, keys, writer = make_cluster(f, tls=tls, nodes=nodes, shards=shards, teams=teams, more=more, writers=writers)
    context = multiprocessing.get_context("spawn")
    stop = context.Event()
    processes = []
    place = tempfile.TemporaryDirectory(prefix="quorumcache-bench-", ignore_cleanup_errors=True)
    _, _, durability = storage.partition("-")
    routes, proxy = _routes(signed.configuration, distances_ms), ExitStack()
    try:
        if routes:
            proxy.enter_context(running_proxy(routes))
        for number, key in enumerate(keys):
            port = routes[number].target_port if routes else None
            ready = context.Event()
            directory = Path(place.name) / f"n{number}" if durability else None
            process = context.Process(
                target=_node_process,
                args=(signed.configuration, key.seed, limits, ready, stop, directory, durability or "process", port),
                daemon=True,
            )
            process.start()
            processes.append((process, ready))
        for process, ready in processes:
            if not ready.wait(20 + 2 * len(keys)):
                raise RuntimeError(f"a node process did not start (exit code {process.exitcode})")
        yield signed, writer, [process.pid or 0 for process, _ in processes]
    finally:
        stop.set()
        end_s = time.monotonic() + 5
        for process, _ in processes:
            process.join(max(0, end_s - time.monotonic()))
            if process.is_alive():
                process.kill()
        proxy.close()
        place.cleanup()


def _routes(configuration: Configuration, distances_ms: Sequence[int]) -> list[Route]:
    """Return a route from each node's address to another free port, or none without `distances_ms`."""
    if not distances_ms:
        return []
    listed = [int(node.address.rpartition(":")[2]) for node in configuration.nodes]
    hidden = [port for port in free_ports(2 * len(listed)) if port not in listed][: len(listed)]
    return [Route(*ports, ms / 1e3) for *ports, ms in zip(listed, hidden, distances_ms, strict=True)]


def shuffled[T](sides: Iterable[T]) -> list[T]:
    """Return the order in which `sides` take their turns in one round. A fixed order would favour one of them."""
    order = list(sides)
    random.shuffle(order)
    return order


def arguments(description: str) -> argparse.ArgumentParser:
    """Return a parser with the options that every benchmark has."""
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument(
        "--json", type=Path, metavar="PATH", help="also write the results to this file, as one JSON object"
    )
    parser.add_argument("--seconds", type=float, default=3.0, metavar="S", help="the duration of each measurement")
    parser.add_argument("--no-tls", dest="tls", action="store_false", help="use sessions without TLS")
    return parser


def write_json(path: Path | None, figures: dict[str, Any]) -> None:
    """Write the results to a file as one JSON object, if there is a path."""
    if path is not None:
        path.write_text(json.dumps(figures, indent=1, sort_keys=True) + "\n", encoding="utf-8")
