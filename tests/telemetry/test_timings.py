"""Durations reach Prometheus in the right buckets, and slow operations reach the log."""

import logging
from types import SimpleNamespace

import pytest

from quorumcache.telemetry import timings
from quorumcache.telemetry.prometheus import Metrics
from tests.support.monitoring import series_of


def test_buckets_include_their_bound_and_accumulate() -> None:
    took, metrics = timings.Timings(), Metrics()
    took.add("read", 0.001, 3)
    took.add("read", 60.0)
    metrics.durations("x_seconds", "", took)
    series = series_of(metrics.page().decode())
    assert [series[f"x_seconds_bucket {le} read"] for le in ("0.0005", "0.001", "5.0", "+Inf")] == [0, 3, 3, 4]
    assert series["x_seconds_sum read"] == pytest.approx(60.003)


def test_slow_operations_take_one_line_a_second(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    caplog.set_level(logging.INFO)
    monkeypatch.setattr(timings, "time", SimpleNamespace(monotonic=iter([10.0, 10.5, 11.0]).__next__))
    took = timings.Timings()
    for took_s in (0.1, 0.3, 0.4, 0.5):
        took.add("read", took_s, namespace="users")
    assert caplog.messages == [f"slow operation: read in namespace users took {ms} ms" for ms in (300, 500)]
