"""Commands about the gateway itself: INFO, COMMAND, TIME."""

from __future__ import annotations

import os
import time
from typing import Any, Final

from quorumcache.client.redis_data.errors import Fault, unknown_subcommand, wrong_arguments
from quorumcache.gateway.redis.execution.table import COMMANDS, Call, Command, command
from quorumcache.gateway.redis.protocol import REDIS_VERSION
from quorumcache.gateway.redis.state.shared import SharedState
from quorumcache.version import VERSION

#: The gateway's own flags. Redis's COMMAND does not have them.
_OWN_FLAGS: Final = frozenset(("no_multi", "pubsub_context"))


@command("time", 1, "fast loading stale", group="server", summary="Returns the cluster's time.")
def time_(call: Call) -> object:
    seconds, microseconds = divmod(call.session.gateway.client.time_us, 1_000_000)
    return [b"%d" % seconds, b"%d" % microseconds]


def _facts(gateway: SharedState) -> dict[str, dict[str, Any]]:
    """Return section -> name -> value. Redis does not have the names that start with quorumcache_."""
    client = gateway.client
    configuration, unreachable = client.configuration, client.unreachable
    uptime_s = int(time.monotonic() - gateway.began_s)
    return {
        "Server": {
            "redis_version": REDIS_VERSION,
            "redis_mode": "standalone",
            "quorumcache_version": VERSION,
            "quorumcache_cluster_id": configuration.cluster_id,
            "quorumcache_epoch": configuration.epoch,
            "process_id": os.getpid(),
            "tcp_port": gateway.port,
            "uptime_in_seconds": uptime_s,
            "uptime_in_days": uptime_s // 86400,
        },
        "Clients": {
            "connected_clients": len(gateway.sessions),
            "maxclients": gateway.connections_max,
            "blocked_clients": sum(each.unblock is not None for each in gateway.sessions.values()),
            "tracking_clients": len(gateway.notifications.tracking.trackers),
            "pubsub_clients": sum(bool(each.subscriptions) for each in gateway.sessions.values()),
        },
        "Memory": {
            "maxmemory_policy": gateway.executor.eviction.policy,
            "quorumcache_requests_bytes": gateway.held_bytes,
        },
        "Persistence": {"loading": 0},
        "Stats": {
            "total_connections_received": gateway.connections_count,
            "total_commands_processed": gateway.commands_count,
            "rejected_connections": gateway.refused_count,
            "evicted_keys": gateway.executor.eviction.evicted_count,
            "pubsub_channels": len(gateway.channels.channels),
            "pubsub_patterns": len(gateway.channels.patterns),
            "quorumcache_relay_on": int(gateway.notifications.relay.is_on),
            "quorumcache_relay_lost": gateway.notifications.relay.lost_count,
            **{f"quorumcache_{name}": count for name, count in client.counts.items()},
        },
        "Replication": {"role": "master", "connected_slaves": 0},
        "Cluster": {"cluster_enabled": 0},
        "Quorumcache": {
            "f": configuration.f,
            "nodes": len(configuration.nodes),
            "nodes_unreachable": len(unreachable),
            **{f"node_{info.name}": "down" if info.name in unreachable else "up" for info in configuration.nodes},
        },
    }


@command("info", -1, "loading stale", group="server", summary="Describes the gateway and its cluster.")
def info(call: Call) -> object:
    wanted = {word.lower().decode("ascii", "replace") for word in call.arguments[1:]}
    sections = _facts(call.session.gateway)
    if wanted and not wanted & {"all", "everything", "default"}:
        sections = {name: facts for name, facts in sections.items() if name.lower() in wanted}
    return "\r\n".join(
        f"# {name}\r\n" + "".join(f"{key}:{value}\r\n" for key, value in facts.items())
        for name, facts in sections.items()
    ).encode()


def categories_of(each: Command) -> set[str]:
    """Return a command's categories for ACL and COMMAND."""
    flags = {"write", "readonly", "fast", "blocking", "admin"}.intersection(each.flags)
    return {"@" + name.removesuffix("only").replace("-", "") for name in (each.group, *flags)}


def _described(each: Command) -> list[Any]:
    flags = {flag for flag in each.flags if flag not in _OWN_FLAGS}
    return [each.name.encode(), each.arity, flags, *each.keys, categories_of(each), [], [], []]


@command(
    "command", -1, "loading stale", group="server", summary="Describes commands: COUNT, INFO, DOCS, LIST, GETKEYS."
)
def command_(call: Call) -> object:
    if len(call.arguments) == 1:
        return [_described(each) for each in COMMANDS.values()]
    subcommand, words = call.arguments[1].upper(), call.arguments[2:]
    named = [COMMANDS.get(word.lower()) for word in words]
    if subcommand == b"COUNT" and not words:
        return len(COMMANDS)
    if subcommand == b"LIST" and not words:
        return list(COMMANDS)
    if subcommand == b"INFO":
        if not words:
            return [_described(each) for each in COMMANDS.values()]
        return [None if each is None else _described(each) for each in named]
    if subcommand == b"DOCS":
        shown = [each for each in named if each is not None] if words else list(COMMANDS.values())
        return {
            each.name.encode(): {b"summary": each.summary.encode(), b"group": each.group.encode()} for each in shown
        }
    if subcommand == b"GETKEYS" and words:
        each = named[0]
        if each is None:
            raise Fault("ERR Invalid command specified")
        if each.check(words) is not None:
            raise Fault("ERR Invalid number of arguments specified for command")
        keys = each.keys_of(words)
        if not keys:
            raise Fault("ERR The command has no key arguments")
        return keys
    if subcommand in (b"COUNT", b"LIST", b"GETKEYS"):
        raise wrong_arguments(f"command|{subcommand.decode()}")
    raise unknown_subcommand("command", call.arguments[1])
