"""The Redis gateway's metrics for Prometheus. docs/reference/metrics.md lists them."""

from quorumcache.client.metrics import client_metrics
from quorumcache.gateway.redis.state.shared import SharedState
from quorumcache.telemetry.prometheus import Metrics


def redis_metrics(gateway: SharedState) -> Metrics:
    """Return the metrics of `gateway` and of its client."""
    metrics = client_metrics(gateway.client)
    number = metrics.number
    by_label = metrics.by_label
    counts = gateway.counts
    calls = counts.calls
    tally = counts.tally
    number("redis_commands_total", "Commands that have run.", sum(calls.values()))
    by_label("redis_command_calls_total", "Commands that have run, by name.", "command", calls)
    by_label("redis_command_failures_total", "Commands that ran and gave an error.", "command", tally.failures)
    metrics.durations("redis_command_duration_seconds", "Time until the reply is ready.", counts.timings, "command")
    number("redis_hits_total", "Keys that a command looked up, and that existed.", tally.hits_count)
    number("redis_misses_total", "Keys that a command looked up, and that did not exist.", tally.misses_count)
    number("redis_evicted_keys_total", "Keys that the gateway evicted.", gateway.executor.eviction.evicted_count)
    number("redis_open_connections", "Open connections.", len(gateway.sessions))
    number("redis_connections_total", "Connections that were accepted.", gateway.connections_count)
    number("redis_refused_connections_total", "Connections beyond a limit.", gateway.refused_count)
    number("redis_queued_bytes", "Memory of the commands that wait for their replies.", gateway.held_bytes)
    gateway.open_files.add_metrics(metrics)
    return metrics
