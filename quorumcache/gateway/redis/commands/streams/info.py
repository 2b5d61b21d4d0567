"""XINFO, which describes a stream, its groups or their consumers."""

from __future__ import annotations

from typing import Final

from quorumcache.client.redis_data.errors import (
    NO_SUCH_KEY,
    Fault,
)
from quorumcache.client.redis_data.keyspace.keys import Keys, Value
from quorumcache.client.redis_data.structures.node import ITEMS_MAX
from quorumcache.client.redis_data.structures.stream import ID_MAX, ID_MIN, Consumer, Group, Stream
from quorumcache.gateway.redis.commands.streams.entries import open_stream
from quorumcache.gateway.redis.commands.streams.groups import (
    SUBCOMMAND_KEY,
    bad_options,
    existing_group,
    subcommand,
)
from quorumcache.gateway.redis.commands.streams.ids import (
    entries_reply,
    id_text,
)
from quorumcache.gateway.redis.execution.table import Call, atomic
from quorumcache.gateway.redis.protocol.numbers import integer
from quorumcache.gateway.redis.protocol.words import Words

_Report = dict[bytes, object]
_FULL_COUNT: Final = 10


@atomic("xinfo", -2, "readonly", SUBCOMMAND_KEY, group="stream", summary="Describes a stream, groups or consumers.")
def xinfo(call: Call, keys: Keys) -> object:
    topic = subcommand(call, {"stream": -3, "groups": 3, "consumers": 4})
    if topic == "help":
        return ["XINFO STREAM key [FULL [COUNT count]]", "XINFO GROUPS key", "XINFO CONSUMERS key group"]
    _, _, key, *rest = call.arguments
    value, stream = open_stream(keys, key)
    if not value.body:
        raise Fault(NO_SUCH_KEY)
    if topic == "groups":
        return [_group(group) for group in stream.groups()]
    if topic == "consumers":
        return _consumers(existing_group(stream, key, rest[0]), keys.now_ms)
    if not rest:
        return _stream(stream, value) | {
            b"groups": len(stream.positions),
            b"first-entry": next(iter(entries_reply(stream.range(ID_MIN, ID_MAX, 1))), None),
            b"last-entry": next(iter(entries_reply(stream.range(ID_MIN, ID_MAX, 1, reverse=True))), None),
        }
    words = Words(rest)
    if not words.accept(b"FULL") or (words and not (len(words) == 2 and words.accept(b"COUNT"))):
        raise bad_options(call)
    count = integer(words.take()) if words else -1
    count = _FULL_COUNT if count < 0 else count or ITEMS_MAX
    return _stream(stream, value) | {
        b"entries": entries_reply(stream.range(ID_MIN, ID_MAX, count)),
        b"groups": [_full_group(group, count) for group in stream.groups()],
    }


def _stream(stream: Stream, value: Value) -> _Report:
    return {
        b"length": len(stream.entries),
        b"radix-tree-keys": value.pages.count,
        b"radix-tree-nodes": value.pages.count + 1,
        b"last-generated-id": id_text(stream.totals.last_id),
        b"max-deleted-entry-id": id_text(stream.totals.deleted_id),
        b"entries-added": stream.totals.added,
        b"recorded-first-entry-id": id_text(stream.end_id(last=False)),
    }


def _progress(group: Group) -> _Report:
    position = group.position
    return {b"last-delivered-id": id_text(position.last_id), b"entries-read": position.read, b"lag": group.lag()}


def _group(group: Group) -> _Report:
    return {
        b"name": group.name,
        b"consumers": len(group.consumers()),
        b"pending": len(group.pending_ids()),
        **_progress(group),
    }


def _consumers(group: Group, now_ms: int) -> list[_Report]:
    return [
        {
            b"name": name,
            b"pending": len(group.pending_ids(name)),
            b"idle": max(now_ms - consumer.seen_ms, 0),
            b"inactive": -1 if consumer.active_ms < 0 else max(now_ms - consumer.active_ms, 0),
        }
        for name, consumer in group.consumers().items()
    ]


def _full_group(group: Group, count: int) -> _Report:
    pending = group.pending(ID_MIN, ID_MAX, count)
    return {
        b"name": group.name,
        **_progress(group),
        b"pel-count": len(group.pending_ids()),
        b"pending": [[id_text(id_), each.consumer, each.at_ms, each.count] for id_, each in pending.items()],
        b"consumers": [_full_consumer(group, name, consumer, count) for name, consumer in group.consumers().items()],
    }


def _full_consumer(group: Group, name: bytes, consumer: Consumer, count: int) -> _Report:
    pending = group.pending(ID_MIN, ID_MAX, count, name)
    return {
        b"name": name,
        b"seen-time": consumer.seen_ms,
        b"active-time": consumer.active_ms,
        b"pel-count": len(group.pending_ids(name)),
        b"pending": [[id_text(id_), each.at_ms, each.count] for id_, each in pending.items()],
    }
