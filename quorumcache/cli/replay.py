"""`quorumcache replay FILE`: replays a trace against a cluster, and prints the hit ratio and the latencies."""

from __future__ import annotations  # noqa: TID251

import asyncio
import contextlib
import time
from collections import Counter
from collections.abc import AsyncIterator
from pathlib import Path
from typing import TYPE_CHECKING, Final
from weakref import WeakValueDictionary

import typer
from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn

from quorumcache.cli.event_loops import run_loop
from quorumcache.cli.options import read_key
from quorumcache.cli.output import console_of, escape, say
from quorumcache.cli.trace import VALUE_BYTES, TraceOperation, TraceRequest, read_trace
from quorumcache.errors import Misuse, PermissionDenied, QuorumCacheError

if TYPE_CHECKING:
    from quorumcache.client import Client
    from quorumcache.wire.keys import SigningKey

TICK_S: Final = 0.2
MEMORY_BYTES_MAX: Final = 8 << 30
RECOVERY_S_MAX: Final = 60.0


def replay(
    file: Path = typer.Argument(
        help="A trace file. Each line is a key, or has columns such as time, key and size in bytes."
    ),
    cluster: Path | None = typer.Option(
        None, "--cluster", "-c", help="The cluster file. Default: a new cluster on this machine, only for this run."
    ),
    key: Path | None = typer.Option(None, "--key", "-k", help="The writer's key file. Needed with --cluster."),
    namespace: str | None = typer.Option(None, help="The namespace. Default: the cluster's first."),
    columns: str = typer.Option(
        "",
        help="The trace's columns, if they are not recognised, such as time,key,size,operation. Use - for any other.",
    ),
    limit: int = typer.Option(0, min=0, help="Stop after this many requests; 0 for the whole trace."),
    tasks: int = typer.Option(64, min=1, max=10_000, help="How many requests run at the same time."),
    value_bytes_max: int = typer.Option(4096, min=16, max=1 << 20, help="Larger values are cut to this size."),
    memory_percent: float = typer.Option(
        0, min=0, max=100, help="The new cluster's memory, in percent of the trace's data; 0 lets all data fit."
    ),
) -> None:
    """Replay a trace: get each key, and after a miss set a made-up value of the same size.

    If the trace names operations, as Twitter's traces do, its sets and deletes are replayed too. The command runs as
    fast as the cluster allows, so it ignores times to live. Files may be compressed with gzip, bzip2, xz or zstd.

    Example: [bold]quorumcache replay trace.xz --limit 100000[/bold]
    """
    console = console_of(wraps=True)
    try:
        if cluster is not None and key is None:
            raise Misuse("--cluster needs a writer's key file too (--key), because a set follows each miss")
        if cluster is not None and memory_percent:
            raise Misuse("--memory-percent works only without --cluster, for the cluster that this command starts")
        requests = read_trace(file, limit, columns, say)
        main = _replay(console, requests, cluster, read_key(key), namespace, tasks, value_bytes_max, memory_percent)
        run_loop(main)
    except QuorumCacheError as error:
        say(f"quorumcache replay: {error}", err=True)
        raise typer.Exit(2 if isinstance(error, Misuse) else 1) from None
    except KeyboardInterrupt:
        raise typer.Exit(130) from None


class _Run:
    """A replay in progress: the next request, and the results so far."""

    def __init__(self, requests: list[TraceRequest], value_bytes_max: int) -> None:
        self.next = 0
        self.hits = 0
        self.ended = 0
        self.failed = 0
        self.capped = 0
        self.problem = ""
        self.fatal: QuorumCacheError | None = None
        self.get_s: list[float] = []
        self.set_s: list[float] = []
        self._requests = requests
        #: Requests for one key run in order. Otherwise a get would overtake the set after an earlier miss.
        self._turns: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self._filler = bytes(range(256)) * (value_bytes_max // 256 + 1)
        self._value_bytes_max = value_bytes_max

    async def work(self, client: Client) -> None:
        """Replay requests until none is left. Several tasks may do this at the same time."""
        requests = self._requests
        while self.next < len(requests):
            request = requests[self.next]
            self.next += 1
            try:
                async with self._turns.setdefault(request.key, asyncio.Lock()):
                    await self._one(client, request)
            except (Misuse, PermissionDenied) as error:
                # Stop, because all other requests would fail for the same reason.
                self.fatal = error
                self.next = len(requests)
            except QuorumCacheError as error:
                self.failed += 1
                self.problem = str(error)
            self.ended += 1

    async def _one(self, client: Client, request: TraceRequest) -> None:
        start_s = time.perf_counter()
        if request.operation is TraceOperation.DELETE:
            await client.delete(request.key)
            return
        if request.operation is TraceOperation.GET:
            found = await client.get(request.key)
            got_s = time.perf_counter()
            self.get_s.append(got_s - start_s)
            if found is not None:
                self.hits += 1
                return
            start_s = got_s
        # In traces, a get that missed has the size 0.
        size = request.size_bytes or VALUE_BYTES
        if size > self._value_bytes_max:
            self.capped += 1
            size = self._value_bytes_max
        await client.set(request.key, self._filler[:size])
        self.set_s.append(time.perf_counter() - start_s)


async def _replay(
    console: Console,
    requests: list[TraceRequest],
    cluster: Path | None,
    key: SigningKey | None,
    namespace: str | None,
    tasks: int,
    value_bytes_max: int,
    memory_percent: float,
) -> None:
    run = _Run(requests, value_bytes_max)
    keys_count = len({request.key for request in requests})
    operations = Counter(request.operation for request in requests)
    bytes_max = MEMORY_BYTES_MAX
    if memory_percent:
        data_bytes = await _data_bytes(requests, namespace, tasks, value_bytes_max)
        bytes_max = max(1, int(data_bytes * memory_percent / 100))
        console.print(
            f"All keys together take {data_bytes:,} bytes of a node's memory. Each node gets {bytes_max:,}.",
        )
    where = f"the cluster of {cluster}" if cluster is not None else "a new cluster of four node processes"
    kinds = ", ".join(f"{count:,} {operation.value}" for operation, count in operations.most_common())
    console.print(
        f"{len(requests):,} requests for {keys_count:,} keys ({kinds}), {tasks} at once, against {escape(where)}.",
        soft_wrap=True,
    )
    async with _client(cluster, key, namespace, bytes_max) as client:
        start_s = time.perf_counter()
        async with asyncio.TaskGroup() as group:
            group.create_task(_show(console, run, len(requests), start_s))
            for _ in range(min(tasks, len(requests))):
                group.create_task(run.work(client))
        took_s = time.perf_counter() - start_s
    if run.fatal is not None:
        raise run.fatal
    _summarize(console, run, took_s)


async def _data_bytes(requests: list[TraceRequest], namespace: str | None, tasks: int, value_bytes_max: int) -> int:
    """Return how many bytes a node needs for all keys of the trace.

    This writes each key once to a local cluster. It uses as many tasks as the replay, because entries that are written
    together share a part of their memory.
    """
    from quorumcache.testing import LocalCluster

    sizes = {request.key: request.size_bytes for request in requests}
    once = _Run([TraceRequest(key, size) for key, size in sizes.items()], value_bytes_max)
    async with (
        LocalCluster(
            processes=True, namespace=namespace or "default", namespaces=(), bytes_max=MEMORY_BYTES_MAX
        ) as local,
        await local.client() as client,
    ):
        async with asyncio.TaskGroup() as group:
            for _ in range(tasks):
                group.create_task(once.work(client))
        if once.fatal is not None:
            raise once.fatal
        return max([int((await local.status(node))["bytes_used"]) for node in range(3 * local.f + 1)])


@contextlib.asynccontextmanager
async def _client(
    cluster: Path | None, key: SigningKey | None, namespace: str | None, bytes_max: int
) -> AsyncIterator[Client]:
    from quorumcache.client import Client
    from quorumcache.testing import LocalCluster

    if cluster is not None:
        async with await Client.connect(cluster, key=key, namespace=namespace) as client:
            yield client
        return
    async with (
        LocalCluster(processes=True, namespace=namespace or "default", namespaces=(), bytes_max=bytes_max) as local,
        await local.client() as client,
    ):
        if bytes_max < MEMORY_BYTES_MAX:
            # Nodes that have just started recover first. They evict nothing before that ends.
            for _ in range(round(RECOVERY_S_MAX / TICK_S)):
                told = [await local.status(node) for node in range(3 * local.f + 1)]
                if not any(status["shards_recovering"] for status in told):
                    break
                await asyncio.sleep(TICK_S)
        yield client


async def _show(console: Console, run: _Run, total: int, start_s: float) -> None:
    """Show a progress bar, or print a line every few seconds if there is no terminal."""
    bar = Progress(
        TextColumn("{task.description}"),
        BarColumn(),
        MofNCompleteColumn(),
        TimeRemainingColumn(),
        console=console,
        transient=True,
        disable=not console.is_terminal,
    )
    with bar:
        row = bar.add_task("replaying", total=total)
        told_s = start_s
        while run.ended < total and run.fatal is None:
            await asyncio.sleep(TICK_S)
            now_s = time.perf_counter()
            rate = run.ended / (now_s - start_s)
            ratio = run.hits / max(1, len(run.get_s))
            bar.update(row, completed=run.ended, description=f"{rate:,.0f} per second, {ratio:.1%} hits")
            if not console.is_terminal and now_s >= told_s + 2:
                told_s = now_s
                console.print(f"{run.ended:,} of {total:,}, {rate:,.0f} per second, {ratio:.1%} hits")


def _summarize(console: Console, run: _Run, took_s: float) -> None:
    gets = len(run.get_s)
    ratio = f"{run.hits / gets:.2%} ({run.hits:,} hits, {gets - run.hits:,} misses)" if gets else "no gets"
    console.print(
        f"{run.ended:,} requests in {took_s:.1f} s: {run.ended / took_s:,.0f} per second\nhit ratio  {ratio}",
    )
    for title, took in (("get", run.get_s), ("set", run.set_s)):
        if took:
            ordered = sorted(took)
            parts = [f"p{p:g} {1000 * ordered[int(len(ordered) * p / 100)]:.2f}" for p in (50, 90, 99, 99.9)]
            console.print(f"{title}        {', '.join(parts)} ms ({len(took):,})")
    if run.capped:
        console.print(
            f"{run.capped:,} values were larger than --value-bytes-max, and were cut to that size.", highlight=False
        )
    if run.failed:
        raise QuorumCacheError(f"{run.failed:,} requests failed. The last error: {run.problem}")


if __name__ == "__main__":
    typer.run(replay)
