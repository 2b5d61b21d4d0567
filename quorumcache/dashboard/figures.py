"""Turns examinations into the dashboard's figures, and keeps those of the last hour."""

from collections import Counter, deque
from dataclasses import dataclass
from typing import Final

from quorumcache.core.testimony import CommandFigures
from quorumcache.ops.examination import Examination
from quorumcache.ops.health import Lookups
from quorumcache.ops.survey import number_of, table_of
from quorumcache.telemetry.timings import BOUNDS_S

HISTORY_S: Final = 3600.0
#: The bound of the clients' last histogram bucket. All longer latencies look the same.
LATENCY_MS_MAX: Final = 1000 * BOUNDS_S[-1]


@dataclass(frozen=True, slots=True)
class ClientFigures:
    """The operations of the last minute, summed over the client processes that report them in testimonies."""

    processes_count: int
    counts: Counter[str]
    namespaces: Counter[str]
    #: An upper bound for the latency of 99 % of the operations, or None if there were no operations.
    p99_ms: float | None
    lookups: Lookups
    redis_lookups: Lookups
    #: Whether a Redis gateway has reported a command.
    has_gateway: bool

    @property
    def full_reads_percent(self) -> float | None:
        """Return the share of reads that had to compare certificates, or None if there were no reads."""
        full = self.counts["reads_settled"]
        fast = self.counts["reads_fast"]
        return 100 * full / (full + fast) if full + fast else None


def client_figures(found: Examination) -> ClientFigures:
    """Return the sums of the clients' recent testimonies. Namespaces that the cluster lacks are left out."""
    recent = [x for x in found.health.testimonies if x.counts and x.is_fresh(found.health.now_us)]
    names = {space.name for space in found.configuration.namespaces}
    counts = Counter[str]()
    namespaces = Counter[str]()
    latencies = Counter[int]()
    for testimony in recent:
        counts.update(testimony.counts)
        namespaces.update({name: count for name, count in testimony.namespaces.items() if name in names})
        latencies.update(testimony.latencies_us)
    left = 0.99 * latencies.total()
    p99_ms = None
    for bound_us, count in sorted(latencies.items()):
        if left > 0:
            left = left - count
            p99_ms = bound_us / 1000
    health = found.health
    has_gateway = any(x.commands for x in recent)
    return ClientFigures(len(recent), counts, namespaces, p99_ms, health.lookups, health.redis_lookups, has_gateway)


@dataclass(frozen=True, slots=True)
class CommandRow:
    """One Redis command in the last minute, at all gateways. The times are None if no call was timed."""

    name: str
    calls_count: int
    mean_ms: float | None
    #: Upper bounds.
    p99_ms: float | None
    longest_ms: float | None


def command_rows(found: Examination) -> list[CommandRow]:
    """Return the commands in the gateways' recent testimonies, the busiest first."""
    by_name: dict[str, list[CommandFigures]] = {}
    for testimony in found.health.testimonies:
        for name, figures in testimony.commands.items() if testimony.is_fresh(found.health.now_us) else ():
            by_name.setdefault(name, []).append(figures)
    return sorted((_row_of(*each) for each in by_name.items()), key=lambda row: (-row.calls_count, row.name))


def _row_of(name: str, figures: list[CommandFigures]) -> CommandRow:
    calls_count = sum(x.calls_count for x in figures)
    timed_count = sum(x.timed_count for x in figures)
    if not timed_count:
        return CommandRow(name, calls_count, None, None, None)
    mean_ms = sum(x.sum_us for x in figures) / timed_count / 1000
    p99_us = max(x.p99_us for x in figures)
    longest_us = max(x.longest_us for x in figures)
    return CommandRow(name, calls_count, mean_ms, p99_us / 1000, longest_us / 1000)


@dataclass(frozen=True, slots=True)
class Sample:
    """The figures of one examination."""

    time_s: float
    failures_left: int
    clients: ClientFigures
    #: Node -> its reported lies of the last minute.
    lies: dict[str, int]
    #: How full the fullest node is, or None if no node answered.
    memory_percent: float | None
    #: ("evicted" or "refused", node) -> the count of the last minute.
    last_minute: Counter[tuple[str, str]]

    def most(self, what: str) -> int:
        """Return the highest count of any node. A sum would count each write once for each of its copies."""
        return max((count for (kind, _), count in self.last_minute.items() if kind == what), default=0)


class SampleHistory:
    """The samples of the last hour, the oldest first."""

    def __init__(self) -> None:
        self.samples: deque[Sample] = deque()
        self._totals: dict[tuple[str, str], int] = {}
        self._increases: deque[tuple[float, Counter[tuple[str, str]]]] = deque()

    def add(self, found: Examination, time_s: float) -> None:
        """Append the sample of an examination. `time_s` is a monotonic time."""
        totals = {}
        shares = []
        for report in found.reports:
            if (status := report.status) is not None:
                totals["evicted", report.node.name] = int(number_of(status, "evicted"))
                totals["refused", report.node.name] = int(number_of(table_of(status, "refused"), "FULL"))
                shares.append(100 * number_of(status, "bytes_used") / max(1, number_of(status, "bytes_max")))
        # A total falls when its node restarts or begins an epoch, and then counts from 0 again.
        before = totals | self._totals
        increase = Counter({at: now - before[at] if now >= before[at] else now for at, now in totals.items()})
        self._totals = totals
        self._increases.append((time_s, increase))
        while self._increases[0][0] <= time_s - 60:
            self._increases.popleft()
        self.samples.append(
            Sample(
                time_s,
                found.health.failures_left,
                client_figures(found),
                {case.node: case.lies_count for case in found.health.cases},
                min(100, max(0, *shares)) if shares else None,
                sum((increase for _, increase in self._increases), Counter()),
            )
        )
        while self.samples[0].time_s < time_s - HISTORY_S:
            self.samples.popleft()
