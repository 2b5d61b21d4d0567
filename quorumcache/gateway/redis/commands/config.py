"""CONFIG shows and changes the settings of one gateway. Changes last until the gateway stops."""

from collections import deque
from typing import Final

from quorumcache.gateway.redis.execution.table import CommandCall, command
from quorumcache.gateway.redis.protocol.encoding import OK
from quorumcache.gateway.redis.protocol.parsing import STRING_ARGUMENT_BYTES_MAX
from quorumcache.gateway.redis.state.messaging.notifications import parse_letters, show_letters
from quorumcache.gateway.redis.state.shared import SharedState
from quorumcache.redis_store.database import DATABASES
from quorumcache.redis_store.errors import ErrorReply, shown, unknown_subcommand, wrong_arguments
from quorumcache.redis_store.executor.eviction import POLICIES
from quorumcache.redis_store.globs import Glob

_EVENTS: Final = "notify-keyspace-events"


@command("config", -2, "admin loading stale separate", group="server", summary="Shows and changes settings: GET, SET.")
async def config(call: CommandCall) -> object:
    gateway = call.session.gateway
    words = call.arguments[2:]
    match subcommand := shown(call.arguments[1]).upper():
        case "GET" if words:
            values = {name.encode(): value.encode() for name, value in _settings_of(gateway).items()}
            return {
                name: values[name]
                for glob in map(Glob, map(bytes.lower, words))
                for name in values
                if glob.matches(name)
            }
        case "SET" if words and len(words) % 2 == 0:
            await _set(
                call, {shown(name).lower(): shown(text) for name, text in zip(words[::2], words[1::2], strict=True)}
            )
        case "RESETSTAT" if not words:
            gateway.reset_counts()
        case "REWRITE":
            raise ErrorReply("ERR The server is running without a config file")
        case "GET" | "SET" | "RESETSTAT":
            raise wrong_arguments(f"config|{subcommand}")
        case _:
            raise unknown_subcommand("config", call.arguments[1])
    return OK


def _settings_of(gateway: SharedState) -> dict[str, str]:
    """Return the gateway's settings under Redis's names."""
    values = {
        "appendonly": "no",
        "databases": DATABASES,
        "lua-time-limit": int(gateway.settings.script_s_max * 1000),
        "maxclients": gateway.connections_max,
        "maxmemory": 0,
        "maxmemory-policy": gateway.executor.eviction.policy,
        _EVENTS: show_letters(gateway.notifications.letters),
        "port": gateway.port,
        "proto-max-bulk-len": STRING_ARGUMENT_BYTES_MAX,
        "save": "",
        "slowlog-log-slower-than": gateway.activity.slower_than_us,
        "slowlog-max-len": gateway.activity.slow_log.maxlen,
        "timeout": int(gateway.idle_s),
    }
    return {name: str(value) for name, value in values.items()}


async def _set(call: CommandCall, wanted: dict[str, str]) -> None:
    """Change all of the settings, or none."""
    gateway = call.session.gateway
    changes = []
    for name, text in wanted.items():
        try:
            changes += _changes(gateway, name, text)
        except ValueError as error:
            raise ErrorReply(f"ERR CONFIG SET failed (possibly related to argument '{name}') - {error}") from None
    for owner, attribute, value in changes:
        setattr(owner, attribute, value)
    if _EVENTS in wanted and gateway.channels.patterns:
        await gateway.notifications.begin_for(gateway.channels.patterns)
        call.session.announce()


def _changes(gateway: SharedState, name: str, text: str) -> list[tuple[object, str, object]]:
    """Return the attributes that a setting changes, each with its owner and value. Raises ValueError and ErrorReply."""
    activity = gateway.activity
    notifications = gateway.notifications
    match name:
        case "maxclients":
            return [(gateway, "connections_max", _within(text, 1, gateway.settings.connections_max))]
        case "maxmemory-policy":
            if text.lower() not in POLICIES:
                raise ValueError(f"argument(s) must be one of the following: {', '.join(POLICIES)}")
            if gateway.worker is not None and text.lower() != gateway.executor.eviction.policy:
                raise ValueError("the gateway has several processes: restart it with --maxmemory-policy")
            return [(gateway.executor.eviction, "policy", text.lower())]
        case "notify-keyspace-events":
            return [(notifications, "letters", parse_letters(text)), (notifications, "is_configured", True)]
        case "slowlog-log-slower-than":
            return [(activity, "slower_than_us", _within(text, -1, 1 << 62))]
        case "slowlog-max-len":
            return [(activity, "slow_log", deque(activity.slow_log, _within(text, 0, 10_000)))]
        case "timeout":
            return [(gateway, "idle_s", _within(text, 0, 1 << 31))]
    present = _settings_of(gateway).get(name)
    if present is None:
        raise ErrorReply(f"ERR Unknown option or number of arguments for CONFIG SET - '{name}'")
    if text.lower() != present:
        raise ValueError("can't set immutable config: see quorumcache gateway --help and quorumcache node --help")
    return []


def _within(text: str, least: int, most: int) -> int:
    if not text.removeprefix("-").isdigit() or not least <= int(text) <= most:
        raise ValueError(f"argument must be between {least} and {most} inclusive")
    return int(text)
