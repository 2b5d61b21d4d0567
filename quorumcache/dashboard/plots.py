"""Computes the dashboard's plots as SVG paths."""

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from quorumcache.dashboard.figures import LATENCY_MS_MAX, Sample

#: Only the nodes with the most reported lies get a plot.
LIE_PLOTS_MAX: Final = 4


@dataclass(frozen=True, slots=True)
class Plot:
    """One line. `path` fits a box of 100 by 100, which spans the last `minutes` and the values `low` to `high`."""

    title: str
    unit: str
    latest: float | None
    low: int
    high: int
    minutes: int
    path: str


def plots_of(samples: Sequence[Sample]) -> list[Plot]:
    """Return the plots of at least one sample."""
    minutes = max(1, math.ceil((samples[-1].time_s - samples[0].time_s) / 60))
    places = [100 - 100 * (samples[-1].time_s - x.time_s) / (60 * minutes) for x in samples]

    def plot(title: str, values: Sequence[float | None], unit: str = "") -> Plot:
        known = [x for x in values if x is not None]
        low = math.floor(min([0, *known]))
        high = math.ceil(max([1, *known]))
        steps = []
        move = "M"
        for place, value in zip(places, values, strict=True):
            if value is not None:
                steps.append(f"{move}{place:.1f} {100 * (high - value) / (high - low):.1f}h0")  # h0 draws a dot.
            move = "M" if value is None else "L"
        return Plot(title, unit, values[-1], low, high, minutes, "".join(steps))

    def counted(*words: str) -> list[float | None]:
        return [sum(x.clients.counts[word] for word in words) if x.clients.processes_count else None for x in samples]

    liars = sum((Counter(x.lies) for x in samples), Counter[str]()).most_common(LIE_PLOTS_MAX)
    redis = plot("Redis hit ratio", [x.clients.redis_lookups.percent for x in samples], " %")
    return [
        plot("Failures left", [max(0, x.failures_left) for x in samples]),
        *(plot(f"Reported lies of {name}", [x.lies.get(name, 0) for x in samples], "/min") for name, _ in liars),
        plot("Operations", counted("operations"), "/min"),
        plot("Unavailable or unknown", counted("unavailable", "unknown"), "/min"),
        plot("Hit ratio", [x.clients.lookups.percent for x in samples], " %"),
        *([redis] if any(x.clients.has_gateway for x in samples) else []),
        plot("Misses", counted("client_misses", "misses"), "/min"),
        plot("Latency, p99", [x.clients.p99_ms and min(x.clients.p99_ms, LATENCY_MS_MAX) for x in samples], " ms"),
        plot("Full reads", [x.clients.full_reads_percent for x in samples], " %"),
        plot("Memory, fullest node", [x.memory_percent for x in samples], " %"),
        plot("Evictions", [x.most("evicted") for x in samples], "/min"),
    ]
