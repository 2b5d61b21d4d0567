"""Turns plain numbers into the metrics of prometheus-client, at the time of a scrape.

The library is imported at its first use, so that processes which nobody scrapes start faster.
"""

from __future__ import annotations  # noqa: TID251

from collections.abc import Iterable, Mapping
from itertools import accumulate
from typing import TYPE_CHECKING, Final

from quorumcache.telemetry.timings import BOUNDS_S, Timings

if TYPE_CHECKING:
    from prometheus_client import Metric

CONTENT_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"


class Metrics:
    """The metrics of one scrape. All names get the prefix `quorumcache_`.

    A name that ends in `_total` is a counter. Other numbers are gauges.
    """

    def __init__(self) -> None:
        self._families: list[Metric] = []

    def number(self, name: str, meaning: str, value: float, /, **labels: str) -> None:
        """Add a metric with one series."""
        self._numbers(name, meaning, [(labels, value)])

    def by_label(self, name: str, meaning: str, label: str, values: Mapping[str, float]) -> None:
        """Add a metric with one series for each key of `values`."""
        self._numbers(name, meaning, [({label: key}, value) for key, value in values.items()])

    def durations(self, name: str, meaning: str, timings: Timings, label: str = "operation") -> None:
        """Add the histograms of `timings`, each with its name as `label`."""
        from prometheus_client.core import HistogramMetricFamily

        family = HistogramMetricFamily(f"quorumcache_{name}", meaning, labels=[label])
        bounds = [*map(str, BOUNDS_S), "+Inf"]
        for operation, histogram in timings.histograms.copy().items():  # Another thread may add to the original.
            buckets = list(zip(bounds, accumulate(histogram.counts), strict=True))
            family.add_metric([operation], buckets, histogram.sum_s)
        self._families.append(family)

    def collect(self) -> Iterable[Metric]:
        """Return the metrics, as a collector of prometheus-client does."""
        return self._families

    def page(self) -> bytes:
        """Return the content of `/metrics`. On Linux, it includes the processor time and memory of this process."""
        from prometheus_client import PROCESS_COLLECTOR, generate_latest

        return generate_latest(self) + generate_latest(PROCESS_COLLECTOR)

    def _numbers(self, name: str, meaning: str, series: list[tuple[dict[str, str], float]]) -> None:
        from prometheus_client import Metric

        name = f"quorumcache_{name}"
        family = Metric(name.removesuffix("_total"), meaning, "counter" if name.endswith("_total") else "gauge")
        for labels, value in series:
            family.add_sample(name, labels, value)
        self._families.append(family)
