"""XREAD and XREADGROUP, which return the entries after a position, and may wait for them."""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import partial
from typing import Final

from quorumcache.client.redis_data.errors import (
    SYNTAX,
    Fault,
    shown,
)
from quorumcache.client.redis_data.keyspace.keys import Blocked, Keys
from quorumcache.client.redis_data.structures.node import ITEMS_MAX
from quorumcache.client.redis_data.structures.stream import ID_MAX, ID_MIN, Delivery, Group, Stream
from quorumcache.gateway.redis.commands.paged import (
    checked_timeout_s,
)
from quorumcache.gateway.redis.commands.streams.entries import open_stream
from quorumcache.gateway.redis.commands.streams.groups import (
    open_group,
    save_visit,
)
from quorumcache.gateway.redis.commands.streams.ids import (
    entries_reply,
    id_text,
    next_id,
    parse_id,
)
from quorumcache.gateway.redis.execution.table import Call, atomic
from quorumcache.gateway.redis.protocol.encoding import NULL_ARRAY, Rows
from quorumcache.gateway.redis.protocol.numbers import integer
from quorumcache.gateway.redis.protocol.words import Words

#: How many values each option before STREAMS has.
_OPTION_VALUES: Final = {b"COUNT": 1, b"BLOCK": 1, b"GROUP": 2}
_command = partial(atomic, group="stream")


@dataclass
class _Request:
    count: int = ITEMS_MAX
    wait_s: float | None = None
    group: bytes | None = None
    consumer: bytes = b""
    needs_ack: bool = True
    #: Each key, with the id after which to read.
    streams: list[tuple[bytes, bytes]] = field(default_factory=list)


def _keys_of(words: list[bytes]) -> list[bytes]:
    at = 1
    while at < len(words) and words[at].upper() != b"STREAMS":
        at += 1 + _OPTION_VALUES.get(words[at].upper(), 0)
    rest = words[at + 1 :]
    return rest[: len(rest) // 2]


def _parse(call: Call, keys: Keys) -> _Request:
    name, request, words = call.command.name, _Request(), Words(call.arguments[1:])
    while not words.accept(b"STREAMS", 1):
        if words.accept(b"BLOCK", 1):
            timeout_ms = integer(words.take(), "ERR timeout is not an integer or out of range")
            request.wait_s = checked_timeout_s(timeout_ms, keys)
        elif words.accept(b"COUNT", 1):
            request.count = max(integer(words.take()), 0) or ITEMS_MAX
        elif words.accept(b"GROUP", 2):
            _check_group_option(name, "GROUP")
            request.group, request.consumer = words.take(), words.take()
        elif words.accept(b"NOACK"):
            _check_group_option(name, "NOACK")
            request.needs_ack = False
        else:
            raise Fault(SYNTAX)
    if len(words) % 2:
        wanted = "ID, '+', or '$'" if name == "xread" else "ID or '>'"
        raise Fault(f"ERR Unbalanced '{name}' list of streams: for each stream key an {wanted} must be specified.")
    rest, half = list(words), len(words) // 2
    request.streams = list(zip(rest[:half], rest[half:], strict=True))
    return request


def _check_group_option(name: str, option: str) -> None:
    if name == "xread":
        raise Fault(f"ERR The {option} option is only supported by XREADGROUP. You called XREAD instead.")


def _reply_or_wait(request: _Request, found: Rows, arguments: list[bytes]) -> object:
    if not found and request.wait_s is not None:
        raise Blocked([key for key, _ in request.streams], request.wait_s, NULL_ARRAY, arguments)
    return found or NULL_ARRAY


@_command("xread", -4, "readonly blocking", _keys_of, summary="Returns the entries after an id, or waits for some.")
def xread(call: Call, keys: Keys) -> object:
    request, found, positions = _parse(call, keys), Rows(), []
    for key, word in request.streams:
        _, stream = open_stream(keys, key)
        after = _position(stream, word)
        positions.append(id_text(after))
        if entries := stream.range(after + b"\0", ID_MAX, request.count):
            found.append((key, entries_reply(entries)))
    return _reply_or_wait(request, found, call.arguments[: -len(positions)] + positions)


def _position(stream: Stream, word: bytes) -> bytes:
    """Return the id after which XREAD reads. $ asks for future entries, and + for the last one."""
    if word == b">":
        raise Fault(
            "ERR The > ID can be specified only when calling XREADGROUP using the GROUP <group> <consumer> option."
        )
    if word == b"+" and (last := stream.end_id(last=True)) != ID_MIN:
        return next_id(last, -1)
    return stream.totals.last_id if word in (b"$", b"+") else parse_id(word)


@_command("xreadgroup", -7, "write blocking", _keys_of, summary="Delivers entries to a consumer, or waits for some.")
def xreadgroup(call: Call, keys: Keys) -> object:
    request, found = _parse(call, keys), Rows()
    if request.group is None:
        raise Fault("ERR Missing GROUP option for XREADGROUP")
    # Check all streams first, because entries that are delivered before an error would reach nobody.
    for key, word in request.streams:
        open_group(keys, key, request.group, " in XREADGROUP with GROUP option")
        if word in (b"$", b"+"):
            raise Fault(f"ERR The {shown(word)} ID is meaningless in the context of XREADGROUP: use > or an entry's ID")
        if word != b">":
            parse_id(word)
    for key, word in request.streams:
        value, group = open_group(keys, key, request.group)
        is_new = word == b">"
        entries = (
            _deliver(group, request, keys.now_ms) if is_new else _repeat(group, request, parse_id(word), keys.now_ms)
        )
        is_active = is_new and bool(entries) and request.needs_ack
        save_visit(keys, value, group, request.consumer, is_active=is_active, is_changed=bool(entries))
        if entries or not is_new:
            found.append((key, entries))
    return _reply_or_wait(request, found, call.arguments)


def _deliver(group: Group, request: _Request, now_ms: int) -> list[object]:
    """Give the consumer entries that the group has not read yet."""
    entries = group.stream.range(group.position.last_id + b"\0", ID_MAX, request.count)
    group.advance([id_ for id_, _ in entries])
    if request.needs_ack:
        group.deliver({id_: Delivery(request.consumer, now_ms, 1) for id_, _ in entries})
    return entries_reply(entries)


def _repeat(group: Group, request: _Request, after: bytes, now_ms: int) -> list[object]:
    """Give the consumer its pending entries again."""
    pending = group.pending(after + b"\0", ID_MAX, request.count, request.consumer)
    existing = group.stream.find(list(pending))
    group.deliver({id_: Delivery(request.consumer, now_ms, pending[id_].count + 1) for id_ in existing})
    return entries_reply((id_, existing.get(id_)) for id_ in pending)
