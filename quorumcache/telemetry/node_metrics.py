"""Names the fields of a node's status for Prometheus. docs/reference/metrics.md lists the result.

Labels come only from the protocol and the signed configuration, so no client can add a series.
"""

import math
from typing import Final

from quorumcache.telemetry.node_status import NodeStatus, RecordField, StatusField, StatusRecord
from quorumcache.telemetry.prometheus import Metrics
from quorumcache.telemetry.timings import Timings

#: Field of the status -> name and meaning. A node without a disk lacks some of these fields.
_NODE_NUMBERS: Final[dict[StatusField, tuple[str, str]]] = {
    "f": ("tolerated_faults", "f: how many nodes of a group may fail."),
    "quorum_margin": ("quorum_margin", "Reachable nodes beyond a quorum, in the node's weakest group."),
    "epoch": ("epoch", "The number of the node's configuration."),
    "max_skew_s": ("max_skew_seconds", "The largest allowed difference between clocks."),
    "evidence": ("evidence", "Proofs of misbehaviour that the node keeps."),
    "shards": ("shards", "Shards that the node serves."),
    "shards_recovering": ("shards_recovering", "Shards whose entries the node still fetches."),
    "shards_silent": ("shards_silent", "Shards in which the node does not vote in compare-and-set."),
    "delay_s": ("delay_seconds", "How long requests wait for the node."),
    "keys_stranded": ("stranded_keys", "Keys that the node cannot fetch from its peers."),
    "keys_blocked": ("blocked_keys", "Exact keys that the node cannot recover."),
    "recovered": ("recovered_entries_total", "Entries fetched by recovery."),
    "repaired": ("repaired_entries_total", "Entries fetched by anti-entropy."),
    "forwarded": ("forwarded_entries_total", "Entries forwarded in mode primary."),
    "entries": ("entries", "Entries that the node stores."),
    "evicted": ("evicted_entries_total", "Entries evicted for lack of room."),
    "merged_evicted": (
        "merged_evicted_keys_total",
        "Counters, sets, maps and siblings with a quota that were evicted.",
    ),
    "merged_fill": ("merged_fill_ratio", "How much of their share those without a quota use. At 1, no new key fits."),
    "merged_bytes": ("merged_memory_bytes", "Memory that counters, sets, maps and siblings take."),
    "reaped": ("reaped_entries_total", "Expired entries and tombstones that were removed."),
    "bytes_used": ("memory_bytes", "Memory that entries take."),
    "bytes_max": ("memory_limit_bytes", "Memory that entries may take."),
    "promises_open": ("open_promises", "Writes that wait for their commit."),
    "promises_dropped": ("dropped_promises_total", "Promises that were dropped without a commit."),
    "denied_count": ("denials_total", "Requests denied because of a right or a writer's limit."),
    "stored_bytes": ("stored_bytes", "Disk space that entries take."),
    "stored_bytes_max": ("stored_limit_bytes", "Disk space that entries may take."),
    "storage_takes_writes": ("disk_writable", "1 if the disk takes writes."),
    "storage_stalled_s": ("disk_stalled_seconds", "How long the disk has not answered, or 0 if that is not long."),
    "storage_slow_s": ("disk_slow_seconds", "The usual time of a sync, or 0 if that is not long."),
    "storage_distrusted": ("disk_distrusted", "1 if the node set aside a database that it could not trust."),
    "open_files_short": ("open_files_short", "1 if the node was near its limit of open files in the last minute."),
    "storage_values_read": ("disk_reads_total", "Values read from disk."),
    "disk_free_bytes": ("disk_free_bytes", "Free space on the disk of the data directory."),
    "disk_bytes": ("disk_size_bytes", "The size of that disk."),
}
#: Metrics with a label, as (field of the status, inner key, label, name, meaning). For example, the first row turns
#: `status["peers"]["n1"]["reachable"]` into `node_peer_reachable{peer="n1"}`.
_NODE_TABLES: Final[tuple[tuple[StatusField, RecordField, str, str, str], ...]] = (
    ("peers", "reachable", "peer", "peer_reachable", "1 if the peer answers."),
    ("peers", "clock_offset_s", "peer", "peer_clock_offset_seconds", "The peer's clock minus the node's."),
    ("forward_lag", "entries", "peer", "forward_lag_entries", "Forwarded entries that the peer has not confirmed."),
    ("forward_lag", "oldest_s", "peer", "forward_lag_seconds", "The age of the oldest such entry."),
    ("pools", "bytes_used", "pool", "quota_used_bytes", "Memory that a namespace with a quota takes."),
    ("pools", "bytes_max", "pool", "quota_limit_bytes", "The quota of that namespace."),
)


def node_metrics(status: NodeStatus, timings: Timings) -> Metrics:
    """Return the metrics of the node with this `status`, whose requests took `timings`."""
    metrics = Metrics()
    number = metrics.number
    by_label = metrics.by_label
    sessions: StatusRecord = status["sessions"]
    labels = {"name": status["name"], "version": status["version"], "configuration": status["configuration"][:16]}
    number("node_info", "Always 1.", 1, **labels)
    number("node_ready", "1 if /readyz answers with 200.", not status["not_ready"])
    is_only_behind = status["not_ready"] == [status["behind"]]
    number("node_behind", "1 if the node serves, but is not ready because it may lack keys in use.", is_only_behind)
    number("node_sealed", "1 if the node has ended its epoch and waits for others.", bool(status["sealed_for"]))
    for field, (name, meaning) in _NODE_NUMBERS.items():
        if field in status:
            number(f"node_{name}", meaning, status[field])
    for field, key, label, name, meaning in _NODE_TABLES:
        by_label(f"node_{name}", meaning, label, {each: row[key] for each, row in status[field].items()})

    start: StatusRecord | None = status.get("empty_start")
    if start:
        # The clocks differ, so a recovery may seem to end after a start that really followed it (ops/durability.py).
        since_s = start["started_us"] / 1e6
        recovered_s = start["recovered_us"] / 1e6 or math.inf
        until_s = max(since_s, recovered_s - status["max_skew_s"])
    else:
        since_s = until_s = 0
    number("node_empty_since_seconds", "When the node last restarted without its entries, or 0.", since_s)
    number("node_empty_until_seconds", "When it had them again, less max_skew.", until_s)

    accused = {peer: peer in status.get("accused", ()) for peer in status["peers"]}
    lies = dict.fromkeys(status["peers"], 0) | status.get("lies_seen", {})
    convicted = dict.fromkeys(status["convicted"], 1)
    by_label("node_peer_accused", "1 if the peer counts as accused.", "peer", accused)
    by_label("node_peer_lies_total", "Lies of the peer that the node caught.", "peer", lies)
    by_label("node_peer_differing_shards", "Shards that differed at the last comparison.", "peer", status["differing"])
    by_label("node_convicted", "1 for each convicted writer or node whose key is still in use.", "name", convicted)
    by_label("node_requests_total", "Requests that the node handled.", "operation", status["requests"])
    by_label("node_refusals_total", "Refused writes.", "reason", status["refused"])
    metrics.durations("node_request_duration_seconds", "Time to handle a request and store its effect.", timings)
    number("node_client_sessions", "Open sessions of clients.", sessions["clients"])
    number("node_refused_sessions_total", "Sessions that the node refused.", sessions["refused"])
    number("node_broken_sessions_total", "Sessions that ended with an error.", sessions["broken"])
    return metrics
