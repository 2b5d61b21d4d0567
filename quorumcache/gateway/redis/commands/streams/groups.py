"""XGROUP, which creates and deletes consumer groups and consumers. Other commands use this module to find them."""

from __future__ import annotations

from typing import Final

from quorumcache.client.redis_data.errors import (
    Fault,
    shown,
    unknown_subcommand,
    wrong_arguments,
)
from quorumcache.client.redis_data.keyspace.keys import Keys, Value
from quorumcache.client.redis_data.structures.stream import Consumer, Group, Position, Stream
from quorumcache.gateway.redis.commands.streams.entries import open_stream, save_stream
from quorumcache.gateway.redis.commands.streams.ids import (
    parse_id,
)
from quorumcache.gateway.redis.execution.table import Call, atomic
from quorumcache.gateway.redis.protocol.encoding import OK
from quorumcache.gateway.redis.protocol.numbers import integer
from quorumcache.gateway.redis.protocol.words import Words

SUBCOMMAND_KEY: Final = (2, 2, 1)
_ARITIES: Final = {"create": -5, "setid": -5, "destroy": 4, "createconsumer": 5, "delconsumer": 5}
#: A read that finds nothing updates `Consumer.seen_ms` only this often, because each write wakes the blocked consumers.
_SEEN_STEP_MS: Final = 1000


def open_group(keys: Keys, key: bytes, name: bytes, context: str = "") -> tuple[Value, Group]:
    """Return the value of a key and one of its groups. If there is none, the error ends with `context`."""
    value, stream = open_stream(keys, key)
    group = stream.group(name)
    if group is None:
        raise Fault(f"NOGROUP No such key '{shown(key)}' or consumer group '{shown(name)}'{context}")
    return value, group


def existing_group(stream: Stream, key: bytes, name: bytes) -> Group:
    """Return a group, or raise the error of XGROUP and XINFO."""
    group = stream.group(name)
    if group is None:
        raise Fault(f"NOGROUP No such consumer group '{shown(name)}' for key name '{shown(key)}'")
    return group


def save_visit(keys: Keys, value: Value, group: Group, name: bytes, *, is_active: bool, is_changed: bool) -> None:
    """Note that the consumer `name` has asked for entries, and store the stream. Create the consumer if it is missing.

    `is_active` says that entries became pending for the consumer. `is_changed` says that the command has changed the
    stream. Without such a change, the visit of a known consumer is stored only once in `_SEEN_STEP_MS`.
    """
    known = group.consumer(name)
    if known is not None and not is_changed and keys.now_ms - known.seen_ms < _SEEN_STEP_MS:
        return
    consumer = known or Consumer(keys.now_ms)
    group.put_consumer(name, Consumer(keys.now_ms, keys.now_ms if is_active else consumer.active_ms))
    save_stream(keys, value, group.stream)
    if known is None:
        keys.notify("xgroup-createconsumer", value.key)


def subcommand(call: Call, arities: dict[str, int]) -> str:
    """Return the subcommand in lower case. `arities` has the number of words of each; a negative one is a minimum."""
    name, count = shown(call.arguments[1]).lower(), len(call.arguments)
    arity = 2 if name == "help" else arities.get(name)
    if arity is None:
        raise unknown_subcommand(call.command.name, call.arguments[1])
    if count != arity and not 0 < -arity <= count:
        raise wrong_arguments(f"{call.command.name}|{name}")
    return name


def bad_options(call: Call) -> Fault:
    """Return Redis's error for the wrong options of a subcommand."""
    return Fault(
        f"ERR unknown subcommand or wrong number of arguments for '{shown(call.arguments[1])}'. "
        f"Try {call.command.name.upper()} HELP."
    )


@atomic("xgroup", -2, "write", SUBCOMMAND_KEY, group="stream", summary="Creates or deletes a group or a consumer.")
def xgroup(call: Call, keys: Keys) -> object:
    action = subcommand(call, _ARITIES)
    if action == "help":
        return [
            "XGROUP CREATE key group id|$ [MKSTREAM] [ENTRIESREAD count]",
            "XGROUP SETID key group id|$ [ENTRIESREAD count]",
            "XGROUP DESTROY key group",
            "XGROUP CREATECONSUMER|DELCONSUMER key group consumer",
        ]
    _, _, key, name, *rest = call.arguments
    may_create, read = _options(call, action)
    value, stream = open_stream(keys, key)
    if not value.body and not may_create:
        raise Fault(
            "ERR The XGROUP subcommand requires the key to exist. Note that for CREATE you may want to use the "
            "MKSTREAM option to create an empty stream automatically."
        )
    group = stream.group(name) if action in ("create", "destroy") else existing_group(stream, key, name)
    reply: object = 1
    if action in ("create", "setid"):
        if len(rest) > 4:
            raise bad_options(call)
        last_id = stream.totals.last_id if rest[0] == b"$" else parse_id(rest[0], ends=action == "setid")
        if action == "create" and group is not None:
            raise Fault("BUSYGROUP Consumer Group name already exists")
        stream.put_position(name, Position(last_id, None if read < 0 else min(read, stream.totals.added)))
        reply = OK
    elif group is None:
        return 0
    elif action == "destroy":
        group.destroy()
    elif action == "createconsumer" and group.consumer(rest[0]) is None:
        group.put_consumer(rest[0], Consumer(keys.now_ms))
    elif action == "delconsumer" and group.consumer(rest[0]) is not None:
        reply = group.delete_consumer(rest[0])
    else:
        return 0
    save_stream(keys, value, stream, f"xgroup-{action}")
    return reply


def _options(call: Call, action: str) -> tuple[bool, int]:
    """Return whether MKSTREAM is given, and the value of ENTRIESREAD or -1."""
    words, may_create, read = Words(call.arguments[5:]), False, -1
    while words:
        if action == "create" and words.accept(b"MKSTREAM"):
            may_create = True
        elif not words.accept(b"ENTRIESREAD", 1):
            raise bad_options(call)
        elif (read := integer(words.take())) < -1:
            raise Fault("ERR value for ENTRIESREAD must be positive or -1")
    return may_create, read
