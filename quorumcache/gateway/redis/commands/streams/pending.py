"""Commands that acknowledge and list pending entries, or hand them to another consumer."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from functools import partial
from typing import Final

from quorumcache.client.redis_data.errors import (
    SYNTAX,
    Fault,
    shown,
)
from quorumcache.client.redis_data.keyspace.keys import Keys
from quorumcache.client.redis_data.structures.stream import ID_MIN, Delivery, Group, Position
from quorumcache.gateway.redis.commands.streams.entries import open_stream, save_stream
from quorumcache.gateway.redis.commands.streams.groups import (
    open_group,
    save_visit,
)
from quorumcache.gateway.redis.commands.streams.ids import (
    entries_reply,
    id_text,
    interval,
    is_id,
    parse_id,
)
from quorumcache.gateway.redis.execution.table import ONE_KEY, Call, atomic
from quorumcache.gateway.redis.protocol.encoding import NULL_ARRAY
from quorumcache.gateway.redis.protocol.numbers import at_least, integer
from quorumcache.gateway.redis.protocol.words import Words

#: XAUTOCLAIM looks at this many pending entries for each one that it may claim, as in Redis.
_ATTEMPTS: Final = 10
_AUTOCLAIM_COUNT_MAX: Final = (1 << 59) - 1
_command = partial(atomic, group="stream")


def _idle_ms(delivery: Delivery, keys: Keys) -> int:
    return max(keys.now_ms - delivery.at_ms, 0)


@_command("xack", -4, "write fast", ONE_KEY, summary="Marks pending entries as done.")
def xack(call: Call, keys: Keys) -> int:
    value, stream = open_stream(keys, call.arguments[1])
    group = stream.group(call.arguments[2])
    count = 0 if group is None else group.acknowledge([parse_id(word) for word in call.arguments[3:]])
    if count:
        save_stream(keys, value, stream)
    return count


@_command("xpending", -3, "readonly", ONE_KEY, summary="Lists or counts the pending entries of a group.")
def xpending(call: Call, keys: Keys) -> object:
    _, key, name, *options = call.arguments
    if not options:
        return _summary(open_group(keys, key, name)[1])
    if not 3 <= len(options) <= 6:
        raise Fault(SYNTAX)
    words = Words(options)
    idle_ms = integer(words.take()) if words.accept(b"IDLE") else 0
    start, end, count = words.take(), words.take(), max(integer(words.take()), 0)
    low, high = interval(start, end)
    _, group = open_group(keys, key, name)
    rows: list[object] = []
    step = count
    while len(rows) < count:
        pending = group.pending(low, high, step, words[0] if words else None)
        rows += [
            [id_text(id_), each.consumer, _idle_ms(each, keys), each.count]
            for id_, each in pending.items()
            if _idle_ms(each, keys) >= idle_ms
        ]
        if len(pending) < step:
            break
        low, step = max(pending) + b"\0", step * 4
    return rows[:count]


def _summary(group: Group) -> object:
    ids = group.pending_ids()
    if not ids:
        return [0, None, None, NULL_ARRAY]
    first, last = (id_text(id_) for id_, _ in ids.items_at([0, len(ids) - 1]))
    counts = {name: len(group.pending_ids(name)) for name in group.consumers()}
    return [len(ids), first, last, [[name, b"%d" % count] for name, count in counts.items() if count]]


@dataclass
class _Claim:
    """The options of XCLAIM."""

    at_ms: int
    #: The number of deliveries to set. If it is negative, the claim counts as one more delivery.
    count: int = -1
    is_forced: bool = False
    only_ids: bool = False
    last_id: bytes = ID_MIN


def _claim_options(words: Words, now_ms: int) -> _Claim:
    claim = _Claim(now_ms)
    while words:
        if words.accept(b"FORCE"):
            claim.is_forced = True
        elif words.accept(b"JUSTID"):
            claim.only_ids = True
        elif words.accept(b"IDLE", 1):
            claim.at_ms = now_ms - integer(words.take(), "ERR Invalid IDLE option argument for XCLAIM")
        elif words.accept(b"TIME", 1):
            claim.at_ms = integer(words.take(), "ERR Invalid TIME option argument for XCLAIM")
        elif words.accept(b"RETRYCOUNT", 1):
            claim.count = integer(words.take(), "ERR Invalid RETRYCOUNT option argument for XCLAIM")
        elif words.accept(b"LASTID", 1):
            claim.last_id = parse_id(words.take())
        else:
            raise Fault(f"ERR Unrecognized XCLAIM option '{shown(words[0])}'")
    if not 0 <= claim.at_ms <= now_ms:
        claim.at_ms = now_ms
    return claim


def _claimed_reply(ids: Iterable[bytes], entries: dict[bytes, list[bytes]], only_ids: bool) -> object:
    return [id_text(id_) for id_ in ids] if only_ids else entries_reply((id_, entries[id_]) for id_ in ids)


@_command("xclaim", -6, "write fast", ONE_KEY, summary="Hands pending entries to another consumer.")
def xclaim(call: Call, keys: Keys) -> object:
    _, key, name, consumer, idle, *rest = call.arguments
    value, group = open_group(keys, key, name)
    idle_ms, words, ids = integer(idle, "ERR Invalid min-idle-time argument for XCLAIM"), Words(rest), []
    while words and is_id(words[0]):
        ids.append(parse_id(words.take()))
    claim = _claim_options(words, keys.now_ms)
    group.stream.put_position(name, Position(max(claim.last_id, group.position.last_id), group.position.read))
    pending, entries, claimed = group.deliveries(ids), group.stream.find(ids), []
    for id_ in ids:
        old = pending.get(id_)
        if id_ in entries and (claim.is_forced if old is None else _idle_ms(old, keys) >= idle_ms):
            count = (1 if old is None else old.count) + (not claim.only_ids)
            pending[id_] = Delivery(consumer, claim.at_ms, count if claim.count < 0 else claim.count)
            claimed.append(id_)
    group.acknowledge([id_ for id_ in pending if id_ not in entries])
    group.deliver({id_: pending[id_] for id_ in claimed})
    save_visit(keys, value, group, consumer, is_active=bool(claimed), is_changed=True)
    return _claimed_reply(claimed, entries, claim.only_ids)


@_command("xautoclaim", -6, "write fast", ONE_KEY, summary="Hands entries that are pending for long to a consumer.")
def xautoclaim(call: Call, keys: Keys) -> object:
    _, key, name, consumer, idle, start, *options = call.arguments
    idle_ms = integer(idle, "ERR Invalid min-idle-time argument for XAUTOCLAIM")
    low, high = interval(start, b"+")
    count, only_ids = _autoclaim_options(Words(options))
    value, group = open_group(keys, key, name)
    pending = group.pending(low, high, count * _ATTEMPTS + 1)
    entries = group.stream.find(list(pending))
    claimed: dict[bytes, Delivery] = {}
    deleted: list[bytes] = []
    cursor = ID_MIN
    for attempt, (id_, old) in enumerate(pending.items()):
        if attempt == count * _ATTEMPTS or len(claimed) + len(deleted) == count:
            cursor = id_
            break
        if id_ not in entries:
            deleted.append(id_)
        elif _idle_ms(old, keys) >= idle_ms:
            claimed[id_] = Delivery(consumer, keys.now_ms, old.count + (not only_ids))
    group.acknowledge(deleted)
    group.deliver(claimed)
    save_visit(keys, value, group, consumer, is_active=bool(claimed), is_changed=bool(claimed or deleted))
    return [id_text(cursor), _claimed_reply(claimed, entries, only_ids), [id_text(id_) for id_ in deleted]]


def _autoclaim_options(words: Words) -> tuple[int, bool]:
    """Return the value of COUNT, and whether JUSTID is given."""
    count, only_ids, bad_count = 100, False, "ERR COUNT must be > 0"
    while words:
        if words.accept(b"JUSTID"):
            only_ids = True
        elif not words.accept(b"COUNT", 1):
            raise Fault(SYNTAX)
        elif (count := at_least(1, words.take(), bad_count)) > _AUTOCLAIM_COUNT_MAX:
            raise Fault(bad_count)
    return count, only_ids
