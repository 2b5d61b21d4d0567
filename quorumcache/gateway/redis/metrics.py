"""The Redis gateway's metrics for Prometheus. docs/metrics.md lists them."""

from __future__ import annotations

from quorumcache.client.metrics import client_metrics
from quorumcache.gateway.redis.state.shared import SharedState
from quorumcache.telemetry.prometheus import Metrics


def redis_metrics(gateway: SharedState) -> Metrics:
    """Return the metrics of `gateway` and of its client."""
    metrics = client_metrics(gateway.client)
    number = metrics.number
    number("redis_commands_total", "Commands that were received.", gateway.commands_count)
    number("redis_open_connections", "Open connections.", len(gateway.sessions))
    number("redis_connections_total", "Connections that were accepted.", gateway.connections_count)
    number("redis_refused_connections_total", "Connections beyond --connections-max.", gateway.refused_count)
    number("redis_queued_bytes", "Memory of the commands that wait for their replies.", gateway.held_bytes)
    return metrics
