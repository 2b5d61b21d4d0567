"""Runs the cluster and the load of `quorumcache demo`, and shows the results.

Three writers and five readers use four nodes, and one of these nodes lies. This module is separate from demo.py, which
`quorumcache --help` imports, so that the help text appears fast.
"""

import asyncio
import time
from collections import Counter, deque
from dataclasses import dataclass, field
from typing import Final

from rich import box
from rich.console import Console, Group
from rich.live import Live
from rich.table import Table
from rich.text import Text

from quorumcache.client import Client
from quorumcache.core.client.outcome import Failed
from quorumcache.testing import LocalCluster
from quorumcache.testing.byzantine import BEHAVIOURS, CHANGING, LIES
from quorumcache.testing.history import History, Verdict
from quorumcache.testing.workload import TWITTER_29, Workload

LIAR: Final = 3
WRITERS: Final = ("ann", "bob", "cyd")
READERS_COUNT: Final = 5
TASKS: Final = 4
KEYS_COUNT: Final = 2000
POLL_S: Final = 0.25
WINDOW_S: Final = 1.0
#: Before the first lie, the same load runs for this share of the time, for comparison.
CALM_SHARE: Final = 0.125


@dataclass
class _Side:
    """Counts and durations of one kind of operation: gets or sets. Durations are in seconds."""

    count: int = 0
    failed: int = 0
    recent: deque[tuple[float, float]] = field(default_factory=deque)
    all_s: list[float] = field(default_factory=list)

    def add(self, ended_s: float, took_s: float) -> None:
        self.count += 1
        self.recent.append((ended_s, took_s))
        self.all_s.append(took_s)

    def window(self, now_s: float) -> tuple[float, float, float]:
        """Return the operations per second, and their p50 and p99 in milliseconds, over the last second."""
        while self.recent and self.recent[0][0] < now_s - WINDOW_S:
            self.recent.popleft()
        took = [took_s for _, took_s in self.recent]
        return len(took) / WINDOW_S, *_quantiles_ms(took)


class _Load:
    """The readers and writers. Every operation goes into the history, which is checked at the end."""

    def __init__(self, workload: Workload, history: History) -> None:
        self.gets = _Side()
        self.sets = _Side()
        self._workload = workload
        self._history = history
        self._numbers: Counter[str] = Counter()
        self._stopping = False
        self._due = asyncio.Semaphore(0)
        self._credit = 0.0

    async def fill(self, client: Client, author: str, keys: list[str]) -> None:
        """Write each of these keys once, so that readers find something."""
        await asyncio.gather(*(self._set(client, author, key) for key in keys))

    async def read(self, client: Client) -> None:
        """Get random keys until `stop` is called."""
        figures = self._workload.figures
        while not self._stopping:
            key = self._workload.key()
            began = self._history.begin()
            start_s = time.perf_counter()
            outcome = await client.read(key)
            self._history.end(key, began, outcome)
            end_s = time.perf_counter()
            self.gets.add(end_s, end_s - start_s)
            self.gets.failed += isinstance(outcome, Failed)
            # Let a writer set a key after a number of gets, so that the ratio of sets to gets matches `figures`.
            self._credit += figures.set_share / figures.get_share
            if self._credit >= 1:
                self._credit -= 1
                self._due.release()

    async def write(self, client: Client, author: str) -> None:
        """Set a random key whenever one is due, until `stop` is called."""
        while True:
            await self._due.acquire()
            if self._stopping:
                return
            await self._set(client, author, self._workload.key())

    def stop(self) -> None:
        """Begin no further operations, but let the present ones end."""
        self._stopping = True
        for _ in range(len(WRITERS) * TASKS):
            self._due.release()

    async def _set(self, client: Client, author: str, key: str) -> None:
        self._numbers[author] += 1
        value = self._workload.value(author, self._numbers[author])
        writer = client.writer
        assert writer is not None
        began = self._history.announce(key, value, writer)
        start_s = time.perf_counter()
        outcome = await client.write(key, value, ttl=self._workload.ttl())
        self._history.end(key, began, outcome)
        end_s = time.perf_counter()
        self.sets.add(end_s, end_s - start_s)
        self.sets.failed += isinstance(outcome, Failed)


@dataclass
class _Lies:
    """The present lie of the lying node, how often it told each lie, and how many lies clients have disproved."""

    now: str = ""
    told: int = 0
    told_by: dict[str, int] = field(default_factory=dict)
    rejected: int = 0


async def race(console: Console, seconds: float, seed: int) -> bool:
    """Run the demonstration, and check every read. Return False if a check failed."""
    workload = Workload(TWITTER_29, KEYS_COUNT, seed)
    history = History()
    change_s = min(2.0, max(0.5, seconds / (len(LIES) + 0.5)))
    figures = workload.figures
    console.print(
        "[bold]quorumcache demo[/]\n"
        f"Four node processes; n{LIAR} lies, and changes its lie every {change_s:.1f} s. "
        f"{len(WRITERS)} writers race, {READERS_COUNT} readers read.\n"
        f"[dim]Workload: {KEYS_COUNT:,} keys, values of {figures.value_bytes} bytes, {figures.get_share:.0%} gets and "
        f"{figures.set_share:.0%} sets, Zipf {figures.zipf_alpha:.2f}:\n"
        f"{figures.source} (twitter/cache-trace, CC BY 4.0; Yang, Yue, Rashmi, OSDI 2020).\n"
        "Starting, at first without lies ...[/]",
        soft_wrap=True,
        highlight=False,
    )
    cluster = LocalCluster(processes=True, writers=WRITERS, byzantine={LIAR: "honest"}, change_s=change_s)
    async with cluster:
        writers = {name: await cluster.client(name) for name in WRITERS}
        readers = [await cluster.client(None) for _ in range(READERS_COUNT)]
        load, lies = _Load(workload, history), _Lies()
        await asyncio.gather(
            *(
                load.fill(client, name, workload.keys[i :: len(WRITERS)])
                for i, (name, client) in enumerate(writers.items())
            )
        )
        load.sets = _Side()
        async with asyncio.TaskGroup() as group:
            for _ in range(TASKS):
                for reader in readers:
                    group.create_task(load.read(reader))
                for name, client in writers.items():
                    group.create_task(load.write(client, name))
            try:
                await asyncio.sleep(CALM_SHARE * seconds)
                calm = _speed(load, CALM_SHARE * seconds)
                load.gets, load.sets = _Side(), _Side()
                await cluster.make_byzantine(LIAR, CHANGING)
                await _watch(console, cluster, [*writers.values(), *readers], load, lies, seconds)
            finally:
                load.stop()
    _summarize(console, load, lies, seconds, calm)
    return judge(console, history.check(), lies.told)


async def _watch(
    console: Console, cluster: LocalCluster, clients: list[Client], load: _Load, lies: _Lies, seconds: float
) -> None:
    """Show the progress until the time is over: in a live table, or one line a second if there is no terminal."""
    start_s = time.perf_counter()
    printed_s = start_s
    with Live(console=console, auto_refresh=False, transient=True) as live:
        while (now_s := time.perf_counter()) < start_s + seconds:
            lying = (await cluster.status(LIAR))["lying"]
            lies.now, lies.told, lies.told_by = lying["behaviour"], lying["told"], lying["told_by"]
            lies.rejected = sum(client.counts["lies_rejected"] for client in clients)
            if console.is_terminal:
                live.update(_view(load, lies, now_s - start_s, seconds), refresh=True)
            elif now_s >= printed_s + 1:
                printed_s = now_s
                console.print(_line(load, lies, now_s - start_s), soft_wrap=True, highlight=False)
            await asyncio.sleep(min(POLL_S, max(0.0, start_s + seconds - now_s)))


def _view(load: _Load, lies: _Lies, elapsed_s: float, seconds: float) -> Group:
    table = Table(box=box.SIMPLE_HEAD, padding=(0, 2))
    for title in ("", "per second", "p50 ms", "p99 ms", "in all", "failed"):
        table.add_column(title, justify="left" if not title else "right")
    now_s = time.perf_counter()
    for title, side in ((f"get ({READERS_COUNT} readers)", load.gets), (f"set ({len(WRITERS)} writers)", load.sets)):
        rate, p50, p99 = side.window(now_s)
        table.add_row(title, f"{rate:,.0f}", f"{p50:.2f}", f"{p99:.2f}", f"{side.count:,}", str(side.failed))
    bar = "━" * round(40 * elapsed_s / seconds)
    return Group(
        Text.assemble((bar, "green"), ("━" * (40 - len(bar)), "bright_black"), f"  {elapsed_s:4.1f} of {seconds:g} s"),
        table,
        Text.assemble(f"  n{LIAR} now ", (lies.now, "bold red"), f": {BEHAVIOURS[lies.now].lie}"),
        Text.assemble(
            "  lies told ", (f"{lies.told:,}", "bold"), ", disproved by clients ", (f"{lies.rejected:,}", "bold"),
            "; the other three nodes outvoted the rest",
        ),
    )  # fmt: skip


def _line(load: _Load, lies: _Lies, elapsed_s: float) -> str:
    now_s = time.perf_counter()
    parts = []
    for title, side in (("get", load.gets), ("set", load.sets)):
        rate, p50, p99 = side.window(now_s)
        parts.append(f"{title} {rate:6,.0f}/s p50 {p50:6.2f} p99 {p99:7.2f} ms")
    parts.append(f"lies told {lies.told:,}, disproved {lies.rejected:,}")
    return f"{elapsed_s:5.1f} s  {'   '.join(parts)}   now: {lies.now}"


def _speed(load: _Load, seconds: float) -> list[str]:
    """Return the cells of a table row: the operations per second, p50 and p99, first of gets and then of sets."""
    cells = []
    for side in (load.gets, load.sets):
        cells += [f"{side.count / seconds:,.0f}", *(f"{ms:.2f}" for ms in _quantiles_ms(side.all_s))]
    return cells


def _summarize(console: Console, load: _Load, lies: _Lies, seconds: float, calm: list[str]) -> None:
    """Print the lies and the speed. With the checks, they fit a screen of 80 by 24 characters."""
    names = ", ".join(name for name, count in lies.told_by.items() if count and name != "honest")
    console.print(f"\nn{LIAR} told {lies.told:,} lies: [red]{names}[/].")
    console.print(f"Clients disproved {lies.rejected:,} by signature, hash or form. The others were outvoted.\n")
    speeds = Table("eight clients", box=None)
    for title in ("gets/s", "p50 ms", "p99 ms", "sets/s", "p50 ms", "p99 ms"):
        speeds.add_column(title, justify="right", no_wrap=True)
    speeds.add_row("nobody lies", *calm)
    speeds.add_row(f"n{LIAR} lies", *_speed(load, seconds))
    console.print(speeds, "")


def judge(console: Console, verdict: Verdict, lies_count: int) -> bool:
    """Show the result of each check, and return whether all succeeded. `lies_count` is how many lies were told."""
    checks = (
        (not verdict.forged, f"integrity: {verdict.reads_found:,} values, each as its writer wrote it"),
        (not verdict.stale, "freshness: no read returned a value that was already replaced"),
        (not verdict.split, "one value per stamp"),
        (not verdict.failed, f"availability: {verdict.reads + verdict.writes:,} operations, {verdict.failed} failed"),
        (lies_count > 0 and verdict.reads_found > 0, f"there was something to check: {lies_count:,} lies were told"),
    )  # fmt: skip
    for kept, text in checks:
        console.print(
            Text.assemble(("  ok    ", "bold green") if kept else ("  FAILED  ", "bold red"), text), soft_wrap=True
        )
    if verdict.reads_missed:
        console.print(
            f"  note  {verdict.reads_missed:,} reads missed: a cache may miss, but never be stale",
            highlight=False,
            soft_wrap=True,
        )
    for example in verdict.examples:
        console.print(f"        {example}", markup=False, highlight=False)
    clean = all(kept for kept, _ in checks)
    console.print(
        Text("One node of four lied all the time, and changed nothing.", style="bold green")
        if clean
        else Text("A check failed: this is a bug. Please report it with the output above.", style="bold red")
    )
    return clean


def _quantiles_ms(took_s: list[float]) -> tuple[float, float]:
    """Return p50 and p99 in milliseconds."""
    if not took_s:
        return 0.0, 0.0
    ordered = sorted(took_s)
    return 1000 * ordered[len(ordered) // 2], 1000 * ordered[min(len(ordered) - 1, len(ordered) * 99 // 100)]
