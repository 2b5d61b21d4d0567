"""A client's metrics for Prometheus. docs/reference/metrics.md lists them."""

from __future__ import annotations  # noqa: TID251

import contextlib
from collections import defaultdict
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, Final, Protocol

from quorumcache.client.client import Client
from quorumcache.client.outbox.changes import OutboxStatus
from quorumcache.client.outbox.tables import Tables
from quorumcache.client.sync.client import SyncClient
from quorumcache.driver.namespace.operations import operations_of
from quorumcache.driver.runtime.process import this_process
from quorumcache.driver.runtime.statistics import CallCounts
from quorumcache.driver.worker.engine import WorkerEngine
from quorumcache.errors import Misuse, QuorumCacheError
from quorumcache.net.dialing.reachability import quorum_margin
from quorumcache.telemetry.prometheus import Metrics

if TYPE_CHECKING:
    from prometheus_client import Metric
    from prometheus_client.samples import Sample

#: Of these gauges, the worst value stands for several clients. All other metrics are added up.
_JOINS: Final[dict[str, Callable[[Iterable[float]], float]]] = {
    "client_delay_seconds": max,
    **dict.fromkeys(("client_epoch", "client_peer_reachable", "client_quorum_margin"), min),
}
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

    def _all_clients(self) -> list[Client]: ...


class PrometheusCollector:
    """Gives a client's metrics to prometheus-client: `REGISTRY.register(PrometheusCollector(client))`.

    The metrics cover all namespaces that share the client's sessions. Given a cache backend of Django or Flask, they
    cover all backends that this process has used. Any thread may collect them.
    """

    def __init__(self, client: Client | SyncClient | _CacheBackend) -> None:
        if not isinstance(client, Client | SyncClient) and not hasattr(client, "_all_clients"):
            raise Misuse(
                "PrometheusCollector needs a Client or a SyncClient, or a cache backend of quorumcache (in Flask: "
                f"cache.cache), not {type(client).__name__}"
            )
        self._source: Any = client

    def collect(self) -> Iterable[Metric]:
        """Return the present values. The registry calls this for each scrape."""
        if isinstance(source := self._source, Client | SyncClient):
            return client_metrics(source._twin if isinstance(source, SyncClient) else source).collect()
        unused = _lookup_metrics(CallCounts())  # By these names, a registry refuses a second collector.
        return _joined([unused, *map(client_metrics, source._all_clients())])


def _joined(parts: Iterable[Metrics]) -> list[Metric]:
    """Return the metrics of several clients as those of one."""
    families: dict[str, Metric] = {}
    series: defaultdict[str, dict[object, Sample]] = defaultdict(dict)
    for family in (family for part in parts for family in part.collect()):
        samples = series[family.name]
        join = _JOINS.get(family.name.removeprefix("quorumcache_"), sum)
        for new in family.samples:
            old = samples.get(key := (new.name, *new.labels.values()))
            samples[key] = new if old is None else new._replace(value=join((old.value, new.value)))
        families.setdefault(family.name, family).samples = list(samples.values())
    return list(families.values())


def _lookup_metrics(calls: CallCounts) -> Metrics:
    metrics = Metrics()
    metrics.by_label("client_hits_total", "Keys that programs asked for, and got.", "namespace", calls.hits.copy())
    metrics.by_label("client_misses_total", "Keys that programs asked for in vain.", "namespace", calls.misses.copy())
    return metrics


def quorum_margin_of(client: Client) -> int:
    """Return how many sessions `client` has beyond a quorum, in its weakest group."""
    configuration = client.configuration
    unreachable = client.unreachable
    return quorum_margin(configuration, {node.index for node in configuration.nodes if node.name in unreachable})


def client_metrics(client: Client) -> Metrics:
    """Return the metrics of `client`."""
    if (engine := client._engine).statistics.process != this_process():  # The numbers are those of the parent.
        return _lookup_metrics(CallCounts())
    metrics = _lookup_metrics(engine.statistics.calls)
    number = metrics.number
    by_label = metrics.by_label
    statistics = engine.statistics
    by_label("client_operations_total", "Operations that ended.", "outcome", statistics.outcomes)
    metrics.durations("client_operation_duration_seconds", "Time from sending to the outcome.", statistics.timings)
    by_label("client_events_total", "The numbers in `client.counts`.", "event", _own_counts(client))
    number("client_operations_in_flight", "Operations that have a place in the window.", engine.window.count)
    number("client_operations_waiting", "Calls that wait to be sent.", engine.window.waiting_count)
    number("client_delay_seconds", "How long requests queue at the nodes.", engine.window.delay_s)
    number("client_overloaded_total", "Calls that were refused because of overload.", engine.window.refused_count)
    if operations_of(client).knows_cluster:
        number("client_epoch", "The number of the client's configuration.", client.configuration.epoch)
    number("client_evidence", "Proofs of misbehaviour that the client found.", len(engine.knowledge.evidence))
    if engine.has_begun and not engine.closed:  # A client connects at its first call. Until then, nothing is wrong.
        unreachable = client.unreachable
        connected = {node.name: node.name not in unreachable for node in client.configuration.nodes}
        by_label("client_peer_reachable", "1 if the client has a session with the node.", "peer", connected)
        number("client_quorum_margin", "Sessions beyond a quorum, in the weakest group.", quorum_margin_of(client))
    _add_outboxes(metrics, client)
    return metrics


def _own_counts(client: Client) -> dict[str, int]:
    """Leave out the numbers of an agent. A sum over its workers would have them many times."""
    engine = client._engine
    foreign = engine.knowledge.counts if isinstance(engine, WorkerEngine) else {}
    return {name: count for name, count in client.counts.items() if name not in foreign}


def _add_outboxes(metrics: Metrics, client: Client) -> None:
    statuses: dict[str, OutboxStatus] = {}
    if not (directories := sorted(client._couriers.directories)):
        return
    for directory in directories:
        with contextlib.suppress(QuorumCacheError):  # The next metric reports it.
            statuses[directory] = client._couriers.of(directory, operations_of(client)).file.run(Tables.status)
    readable = {directory: directory in statuses for directory in directories}
    metrics.by_label("outbox_readable", "1 if the outbox's file can be used.", "directory", readable)
    for name, attribute, meaning in _OUTBOX_METRICS:
        values = {directory: getattr(status, attribute) for directory, status in statuses.items()}
        metrics.by_label(name, meaning, "directory", values)
