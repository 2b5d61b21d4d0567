"""Commands about the gateway itself: INFO and TIME."""

import asyncio
import os
import platform
import sys
import time
from collections.abc import Callable
from typing import Final

from quorumcache.gateway.redis.execution.table import CommandCall, atomic, command, plain
from quorumcache.gateway.redis.protocol import REDIS_VERSION
from quorumcache.gateway.redis.state.counts import InfoTotals
from quorumcache.gateway.redis.state.shared import SharedState
from quorumcache.redis_store.keyspace.keys import Keys
from quorumcache.telemetry.timings import BOUNDS_S
from quorumcache.version import VERSION

#: The sections that INFO without arguments leaves out.
_ON_REQUEST: Final = ("Commandstats", "Latencystats")
_OF_CLIENTS: Final = (
    "connected_clients",
    "maxclients",
    "blocked_clients",
    "tracking_clients",
    "pubsub_clients",
    "watching_clients",
    "total_blocking_keys",
)
_OF_PROCESSOR: Final = ("used_cpu_sys", "used_cpu_user")
_PERCENTILES: Final = (50, 99, 99.9)

_Facts = dict[str, object]


@command("time", 1, "fast loading stale in_scripts", group="server", summary="Returns the cluster's time.")
def time_(call: CommandCall) -> object:
    seconds, microseconds = divmod(call.session.gateway.client.time_us, 1_000_000)
    return [b"%d" % seconds, b"%d" % microseconds]


def _server(gateway: SharedState, _totals: InfoTotals) -> _Facts:
    configuration = gateway.client.configuration
    uptime_s = int(time.monotonic() - gateway.began_s)
    return {
        "redis_version": REDIS_VERSION,
        "redis_mode": "standalone",
        "os": f"{platform.system()} {platform.release()} {platform.machine()}",
        "arch_bits": sys.maxsize.bit_length() + 1,
        "quorumcache_version": VERSION,
        "quorumcache_cluster_id": configuration.cluster_id,
        "quorumcache_epoch": configuration.epoch,
        "process_id": os.getpid(),
        "tcp_port": gateway.port,
        "server_time_usec": gateway.client.time_us,
        "uptime_in_seconds": uptime_s,
        "uptime_in_days": uptime_s // 86400,
    }


def _clients(_gateway: SharedState, totals: InfoTotals) -> _Facts:
    return {name: totals.numbers[name] for name in _OF_CLIENTS}


def _memory(gateway: SharedState, _totals: InfoTotals) -> _Facts:
    facts: _Facts = {}
    if (memory := gateway.memory.value) is not None:
        for name, size in (("used_memory", memory.used_bytes), ("maxmemory", memory.limit_bytes)):
            power = min(max(size.bit_length() - 1, 0) // 10, 4)
            facts |= {name: size, f"{name}_human": f"{size / 1024**power:.2f}{'BKMGT'[power]}"}
    return facts | {
        "maxmemory_policy": gateway.executor.eviction.policy,
        "number_of_cached_scripts": len(gateway.scripts),
        "quorumcache_memory_age_seconds": gateway.memory.age_s,
        "quorumcache_requests_bytes": gateway.held_bytes,
    }


def _stats(gateway: SharedState, totals: InfoTotals) -> _Facts:
    return {
        **{name: number for name, number in totals.numbers.items() if name not in (*_OF_CLIENTS, *_OF_PROCESSOR)},
        "pubsub_channels": len(gateway.channels.channels),
        "pubsub_patterns": len(gateway.channels.patterns),
        "pubsubshard_channels": len({name for each in gateway.sessions.values() for name in each.shard_channels}),
        "quorumcache_keyspace_age_seconds": gateway.keyspace.age_s,
        "quorumcache_relay_on": int(gateway.notifications.relay.is_on),
        "quorumcache_relay_lost": gateway.notifications.relay.lost_count,
        # Redis's own fields have the hits and misses.
        **{f"quorumcache_{name}": n for name, n in gateway.client.counts.items() if name not in ("hits", "misses")},
    }


def _commands(_gateway: SharedState, totals: InfoTotals) -> _Facts:
    facts: _Facts = {}
    for name in sorted({*totals.calls, *totals.rejected}):
        calls = totals.calls.get(name, 0)
        took_us = round(1e6 * totals.durations[name].sum_s) if name in totals.durations else 0
        facts[f"cmdstat_{name}"] = (
            f"calls={calls},usec={took_us},usec_per_call={took_us / max(calls, 1):.2f},"
            f"rejected_calls={totals.rejected.get(name, 0)},failed_calls={totals.failed.get(name, 0)}"
        )
    return facts


def _latencies(_gateway: SharedState, totals: InfoTotals) -> _Facts:
    return {
        f"latency_percentiles_usec_{name}": ",".join(
            f"p{percent:g}={1e6 * min(histogram.bound_s(percent / 100), BOUNDS_S[-1]):.3f}" for percent in _PERCENTILES
        )
        for name, histogram in sorted(totals.durations.items())
    }


def _keyspace(gateway: SharedState, _totals: InfoTotals) -> _Facts:
    return {
        f"db{number}": f"keys={found.keys_count},expires={round(found.expiring_count)},"
        f"avg_ttl={round(found.lifetimes_ms / found.expiring_count) if found.expiring_count else 0}"
        for number, found in sorted((gateway.keyspace.value or {}).items())
    }


def _nodes(gateway: SharedState, _totals: InfoTotals) -> _Facts:
    configuration = gateway.client.configuration
    unreachable = gateway.client.unreachable
    return {
        "f": configuration.f,
        "nodes": len(configuration.nodes),
        "nodes_unreachable": len(unreachable),
        **{f"node_{info.name}": "down" if info.name in unreachable else "up" for info in configuration.nodes},
    }


#: The sections of INFO. Redis does not have the last one, or the names that start with quorumcache_.
_SECTIONS: Final[dict[str, Callable[[SharedState, InfoTotals], _Facts]]] = {
    "Server": _server,
    "Clients": _clients,
    "Memory": _memory,
    "Persistence": lambda *_: {"loading": 0},
    "Stats": _stats,
    "Replication": lambda *_: {"role": "master", "connected_slaves": 0},
    "CPU": lambda _, totals: {name: totals.numbers[name] for name in _OF_PROCESSOR},
    "Commandstats": _commands,
    "Errorstats": lambda _, totals: {f"errorstat_{word}": f"count={n}" for word, n in sorted(totals.errors.items())},
    "Latencystats": _latencies,
    "Cluster": lambda *_: {"cluster_enabled": 0},
    "Keyspace": _keyspace,
    "Quorumcache": _nodes,
}


def _sections_of(call: CommandCall) -> list[str]:
    wanted = {word.lower().decode("ascii", "replace") for word in call.arguments[1:]} or {"default"}
    if wanted & {"all", "everything"}:
        return list(_SECTIONS)
    return [name for name in _SECTIONS if name.lower() in wanted or ("default" in wanted and name not in _ON_REQUEST)]


def _report(call: CommandCall) -> bytes:
    gateway = call.session.gateway
    sections = []
    totals = gateway.totals()
    for other in gateway.others.totals() if gateway.others else ():
        totals.add(other)
    for name in _sections_of(call):
        facts = _SECTIONS[name](gateway, totals).items()
        lines = (f"{key}:{value:.2f}\r\n" if isinstance(value, float) else f"{key}:{value}\r\n" for key, value in facts)
        sections.append(f"# {name}\r\n{''.join(lines)}")
    return "\r\n".join(sections).encode()


@atomic("info", -1, "loading stale", group="server", summary="Describes the gateway and its cluster.")
def info_inside(call: CommandCall, _keys: Keys) -> object:
    return _report(call)


@plain("info")
async def info(call: CommandCall) -> object:
    """Do the same as INFO in a transaction or script, but first renew the figures that only the nodes know."""
    gateway = call.session.gateway
    sections = _sections_of(call)
    slow = {"Keyspace": gateway.keyspace.refresh, "Memory": gateway.memory.refresh}
    await asyncio.gather(*(refresh() for name, refresh in slow.items() if name in sections))
    return _report(call)
