"""Commands for operators: MONITOR, SLOWLOG, ACL and WAIT."""

import secrets
from hashlib import sha256

from quorumcache.gateway.redis.commands.introspection import categories_of
from quorumcache.gateway.redis.execution.table import COMMANDS, CommandCall, command
from quorumcache.gateway.redis.protocol.encoding import OK
from quorumcache.gateway.redis.protocol.numbers import integer
from quorumcache.redis_store.errors import ErrorReply, shown, unknown_subcommand, wrong_arguments


@command(
    "monitor",
    1,
    "admin no_script loading stale separate no_exec",
    group="server",
    summary="Shows the commands of all clients.",
)
def monitor(call: CommandCall) -> object:
    call.session.gateway.activity.monitors[call.session.id] = call.session.push
    return OK


@command(
    "slowlog",
    -2,
    "admin no_script loading stale separate",
    group="server",
    summary="Shows slow commands: GET, LEN, RESET.",
)
def slowlog(call: CommandCall) -> object:
    entries = call.session.gateway.activity.slow_log
    words = call.arguments[2:]
    match subcommand := shown(call.arguments[1]).upper():
        case "GET" if len(words) <= 1:
            count = integer(words[0]) if words else 10
            if count < -1:
                raise ErrorReply("ERR count should be greater than or equal to -1")
            return list(reversed(entries))[: None if count == -1 else count]
        case "LEN" if not words:
            return len(entries)
        case "RESET" if not words:
            entries.clear()
            return OK
        case "GET" | "LEN" | "RESET":
            raise wrong_arguments(f"slowlog|{subcommand}")
    raise unknown_subcommand("slowlog", call.arguments[1])


@command("wait", 3, "no_script", group="generic", summary="Returns how many further nodes confirmed each write.")
async def wait(call: CommandCall) -> object:
    """Return at once how many nodes confirm each write, minus one node that stands for Redis's master.

    This is a coroutine, so that it runs after the earlier writes of a pipeline.
    """
    integer(call.arguments[1])
    if integer(call.arguments[2]) < 0:
        raise ErrorReply("ERR timeout is negative")
    configuration = call.session.gateway.client.configuration
    names = {part.strings.namespace for _, part in call.database.parts}
    used = [info for info in configuration.namespaces if info.name in names]
    return min(info.ack - 1 if info.mode == "primary" else 2 * configuration.f for info in used)


@command("acl", -2, "admin no_script loading stale", group="server", summary="Describes the gateway's only user.")
def acl(call: CommandCall) -> object:
    gateway = call.session.gateway
    words = call.arguments[2:]
    password = gateway.settings.password
    hashes = [] if password is None else [sha256(password.encode()).hexdigest().encode()]
    commands = b"+@all" if gateway.client.writer else b"+@all -@write"
    match subcommand := shown(call.arguments[1]).upper():
        case "WHOAMI" if not words:
            return b"default"
        case "USERS" if not words:
            return [b"default"]
        case "LIST" if not words:
            return [b"user default on %b ~* &* %b" % (b"#" + hashes[0] if hashes else b"nopass", commands)]
        case "GETUSER" if len(words) == 1:
            user = {b"flags": [b"on"] if hashes else [b"on", b"nopass"], b"passwords": hashes, b"commands": commands}
            return {**user, b"keys": b"~*", b"channels": b"&*", b"selectors": []} if words == [b"default"] else None
        case "CAT" if not words:
            return sorted({name[1:].encode() for each in COMMANDS.values() for name in categories_of(each)})
        case "CAT" if len(words) == 1:
            names = [name for name, each in COMMANDS.items() if f"@{shown(words[0]).lower()}" in categories_of(each)]
            if not names:
                raise ErrorReply(f"ERR Unknown category '{shown(words[0])}'")
            return names
        case "GENPASS" if len(words) <= 1:
            bits = integer(words[0]) if words else 256
            if not 0 < bits <= 4096:
                raise ErrorReply("ERR ACL GENPASS argument must be the number of bits, a positive number up to 4096")
            return secrets.token_hex(512)[: (bits + 3) // 4].encode()
        case "WHOAMI" | "USERS" | "LIST" | "GETUSER" | "CAT" | "GENPASS":
            raise wrong_arguments(f"acl|{subcommand}")
        case "SETUSER" | "DELUSER" | "LOAD" | "SAVE":
            raise ErrorReply(
                "ERR a gateway has one user, with the rights of the gateway's key. "
                "For other rights, start another gateway with its own --key and --password-file"
            )
    raise unknown_subcommand("acl", call.arguments[1])
