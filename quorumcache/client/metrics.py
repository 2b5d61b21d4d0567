"""A client's metrics for Prometheus. docs/reference/metrics.md lists them."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, Final, Protocol

from quorumcache.client.client import Client
from quorumcache.client.outbox.changes import OutboxStatus
from quorumcache.client.outbox.tables import Tables
from quorumcache.client.sync.client import SyncClient
from quorumcache.errors import Misuse, QuorumCacheError
from quorumcache.net.reachability import quorum_margin
from quorumcache.telemetry.prometheus import Metrics

if TYPE_CHECKING:
    from prometheus_client import Metric

_OUTBOX_METRICS: Final = (
    ("outbox_waiting", "waiting", "Changes that wait for their delivery."),
    ("outbox_oldest_seconds", "oldest_s", "The age of the oldest waiting change."),
    ("outbox_delivered_total", "delivered", "Changes that the cluster has confirmed."),
    ("outbox_overtaken_total", "overtaken", "Adds whose counter ended during their delivery."),
    ("outbox_dead_letters", "dead_letters", "Changes that wait for a person's word."),
    ("outbox_used_bytes", "used_bytes", "The used part of `bytes_max`."),
)


class _CacheBackend(Protocol):
    """The backend for Django or Flask."""

    @property
    def counts(self) -> dict[str, int]: ...


class PrometheusCollector:
    """Gives a client's metrics to prometheus-client: `REGISTRY.register(PrometheusCollector(client))`.

    It also takes the cache backend of Django or Flask. The metrics cover all namespaces that share the client's
    sessions. Any thread may collect them.
    """

    def __init__(self, client: Client | SyncClient | _CacheBackend) -> None:
        if not isinstance(getattr(client, "_twin", client), Client):
            raise Misuse(
                "PrometheusCollector needs a Client or a SyncClient, or a cache backend of quorumcache (in Flask: "
                f"cache.cache), not {type(client).__name__}"
            )
        self._source: Any = client

    def collect(self) -> Iterable[Metric]:
        """Return the present values. The registry calls this for each scrape."""
        return client_metrics(getattr(self._source, "_twin", self._source)).collect()


def quorum_margin_of(client: Client) -> int:
    """Return how many sessions `client` has beyond a quorum, in its weakest group."""
    configuration, unreachable = client.configuration, client.unreachable
    return quorum_margin(configuration, {node.index for node in configuration.nodes if node.name in unreachable})


def client_metrics(client: Client) -> Metrics:
    """Return the metrics of `client`."""
    metrics, engine = Metrics(), client._engine
    number, by_label, statistics = metrics.number, metrics.by_label, engine.statistics
    by_label("client_operations_total", "Operations that ended.", "outcome", statistics.outcomes)
    calls = statistics.calls
    by_label("client_hits_total", "Keys that programs asked for, and got.", "namespace", calls.hits.copy())
    by_label("client_misses_total", "Keys that programs asked for in vain.", "namespace", calls.misses.copy())
    metrics.durations("client_operation_duration_seconds", "Time from sending to the outcome.", statistics.timings)
    by_label("client_events_total", "The numbers in `client.counts`.", "event", client.counts)
    number("client_operations_in_flight", "Operations that have a place in the window.", engine.window.count)
    number("client_operations_waiting", "Calls that wait to be sent.", engine.window.waiting_count)
    number("client_delay_seconds", "How long requests queue at the nodes.", engine.window.delay_s)
    number("client_overloaded_total", "Calls that were refused because of overload.", engine.window.refused_count)
    if client._operations.knows_cluster:
        number("client_epoch", "The number of the client's configuration.", client.configuration.epoch)
    number("client_evidence", "Proofs of misbehaviour that the client found.", len(engine.knowledge.evidence))
    if engine.has_begun and not engine.closed:  # A client connects at its first call. Until then, nothing is wrong.
        unreachable = client.unreachable
        connected = {node.name: node.name not in unreachable for node in client.configuration.nodes}
        by_label("client_peer_reachable", "1 if the client has a session with the node.", "peer", connected)
        number("client_quorum_margin", "Sessions beyond a quorum, in the weakest group.", quorum_margin_of(client))
    _add_outboxes(metrics, client)
    return metrics


def _add_outboxes(metrics: Metrics, client: Client) -> None:
    statuses: dict[str, OutboxStatus] = {}
    if not (directories := sorted(client._couriers.directories)):
        return
    for directory in directories:
        with contextlib.suppress(QuorumCacheError):  # The next metric reports it.
            statuses[directory] = client._couriers.of(directory, client._operations).file.run(Tables.status)
    readable = {directory: directory in statuses for directory in directories}
    metrics.by_label("outbox_readable", "1 if the outbox's file can be used.", "directory", readable)
    for name, attribute, meaning in _OUTBOX_METRICS:
        values = {directory: getattr(status, attribute) for directory, status in statuses.items()}
        metrics.by_label(name, meaning, "directory", values)
