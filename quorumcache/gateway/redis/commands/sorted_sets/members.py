"""Commands that add, look up, remove and pop the members of a sorted set."""

from __future__ import annotations

import math
from functools import partial
from typing import Final

from quorumcache.client.redis_data.errors import (
    NOT_POSITIVE,
    SYNTAX,
    Fault,
    wrong_arguments,
)
from quorumcache.client.redis_data.keyspace.keys import Blocked, Keys, Value
from quorumcache.client.redis_data.keyspace.trees import store, store_result
from quorumcache.client.redis_data.structures.sorted_set import Scored, SortedSet, unpack_score
from quorumcache.gateway.redis.commands.paged import KEYS_BEFORE_TIMEOUT, pop_from_any, timeout_s
from quorumcache.gateway.redis.commands.picking import cursor_of, random_positions, scan_items, scan_options
from quorumcache.gateway.redis.execution.table import ONE_KEY, Call, atomic, counted_keys
from quorumcache.gateway.redis.protocol.encoding import NULL_ARRAY, Pairs
from quorumcache.gateway.redis.protocol.numbers import at_least, double, double_text, negatable
from quorumcache.gateway.redis.protocol.words import Words

_ADD_OPTIONS: Final = (b"NX", b"XX", b"GT", b"LT", b"CH", b"INCR")
_command = partial(atomic, group="sorted-set")


def open_sorted(keys: Keys, key: bytes) -> tuple[Value, SortedSet]:
    """Return the value of a key and its sorted set, which is empty if the key does not exist."""
    value = keys.open(key, "zset")
    return value, SortedSet(value.pages, value.body)


def store_sorted(keys: Keys, key: bytes, scores: dict[bytes, float], event: str) -> int:
    """Replace a key of any type by a sorted set. Return its size."""
    value = keys.create(key, "zset")
    members = SortedSet(value.pages)
    members.update(scores)
    store_result(keys, value, members.tree, event)
    return len(scores)


def scored_reply(found: list[Scored], with_scores: bool) -> object:
    """Return the reply of a command that has the option WITHSCORES."""
    return Pairs(found) if with_scores else [member for member, _ in found]


@_command("zadd", -4, "write denyoom fast", ONE_KEY, summary="Adds members, or changes their scores.")
@_command("zincrby", 4, "write denyoom fast", ONE_KEY, summary="Increments the score of a member.")
def zadd(call: Call, keys: Keys) -> object:
    options, given = _add_arguments(call)
    value, members = open_sorted(keys, call.arguments[1])
    scores = members.scores(member for member, _ in given)
    changed: dict[bytes, float] = {}
    count, last_score = 0, None
    for member, number in given:
        old = scores.get(member)
        last_score = _new_score(old, number, options)
        if last_score is not None and last_score != old:
            scores[member] = changed[member] = last_score
            count += old is None or b"CH" in options
    if changed:
        members.update(changed)
        store(keys, value, members.tree, "zincr" if b"INCR" in options else "zadd")
    return last_score if b"INCR" in options else count


def _add_arguments(call: Call) -> tuple[set[bytes], list[Scored]]:
    words, options = Words(call.arguments[2:]), {b"INCR"} if call.command.name == "zincrby" else set()
    while words and words[0].upper() in _ADD_OPTIONS:
        options.add(words.take().upper())
    if not words or len(words) % 2:
        raise Fault(SYNTAX)
    if {b"NX", b"XX"} <= options:
        raise Fault("ERR XX and NX options at the same time are not compatible")
    if len(options & {b"NX", b"GT", b"LT"}) > 1:
        raise Fault("ERR GT, LT, and/or NX options at the same time are not compatible")
    if b"INCR" in options and len(words) > 2:
        raise Fault("ERR INCR option supports a single increment-element pair")
    rest = list(words)
    return options, list(zip(rest[1::2], map(double, rest[::2]), strict=True))


def _new_score(old: float | None, number: float, options: set[bytes]) -> float | None:
    """Return the score that ZADD gives a member, or None if an option forbids the change."""
    if old is None:
        return None if b"XX" in options else number
    if b"NX" in options:
        return None
    new = old + number if b"INCR" in options else number
    if math.isnan(new):
        raise Fault("ERR resulting score is not a number (NaN)")
    return None if (b"GT" in options and new <= old) or (b"LT" in options and new >= old) else new


@_command("zrem", -3, "write fast", ONE_KEY, summary="Removes members.")
def zrem(call: Call, keys: Keys) -> int:
    value, members = open_sorted(keys, call.arguments[1])
    count = members.remove(call.arguments[2:])
    if count:
        store(keys, value, members.tree, "zrem")
    return count


@_command("zcard", 2, "readonly fast", ONE_KEY, summary="Returns the number of members.")
def zcard(call: Call, keys: Keys) -> int:
    return len(open_sorted(keys, call.arguments[1])[1])


@_command("zscore", 3, "readonly fast", ONE_KEY, summary="Returns the score of a member.")
def zscore(call: Call, keys: Keys) -> object:
    return zmscore(call, keys)[0]


@_command("zmscore", -3, "readonly fast", ONE_KEY, summary="Returns the scores of members.")
def zmscore(call: Call, keys: Keys) -> object:
    _, key, *wanted = call.arguments
    scores = open_sorted(keys, key)[1].scores(wanted)
    return [scores.get(member) for member in wanted]


@_command("zrank", -3, "readonly fast", ONE_KEY, summary="Returns a member's rank, from the lowest score.")
@_command("zrevrank", -3, "readonly fast", ONE_KEY, summary="Returns a member's rank, from the highest score.")
def zrank(call: Call, keys: Keys) -> object:
    _, key, member, *options = call.arguments
    if len(options) > 1:
        raise wrong_arguments(call.command.name)
    if options and options[0].upper() != b"WITHSCORE":
        raise Fault(SYNTAX)
    _, members = open_sorted(keys, key)
    score = members.scores([member]).get(member)
    if score is None:
        return NULL_ARRAY if options else None
    rank = members.rank(score, member)
    if call.command.name == "zrevrank":
        rank = len(members) - 1 - rank
    return [rank, score] if options else rank


@_command("zrandmember", -2, "readonly", ONE_KEY, summary="Returns random members.")
def zrandmember(call: Call, keys: Keys) -> object:
    _, key, *options = call.arguments
    count, words = negatable(options[0]) if options else 1, Words(options[1:])
    with_scores = words.accept(b"WITHSCORES")
    words.end()
    _, members = open_sorted(keys, key)
    picked = members.by_member.items_at(random_positions(keys.random, len(members), count))
    if not options:
        return picked[0][0] if picked else None
    return scored_reply([(member, unpack_score(score)) for member, score in picked], with_scores)


@_command("zscan", -3, "readonly", ONE_KEY, summary="Lists members and scores page by page.")
def zscan(call: Call, keys: Keys) -> object:
    cursor_of(call.arguments[2])
    _, members = open_sorted(keys, call.arguments[1])
    if not members:
        return [b"0", []]
    cursor, items = scan_items(call, members.by_member, scan_options(call.arguments[3:]))
    # Redis lists a small sorted set in the order of its scores, and programs have come to expect that.
    items.sort(key=lambda item: item[1])
    return [cursor, [word for member, score in items for word in (member, double_text(unpack_score(score)))]]


def _pop(keys: Keys, key: bytes, is_lowest: bool, count: int) -> list[Scored]:
    value, members = open_sorted(keys, key)
    start, stop = (0, count) if is_lowest else (len(members) - count, len(members))
    popped = members.range(start, stop)
    if popped:
        members.remove_range(start, stop)
        store(keys, value, members.tree, "zpopmin" if is_lowest else "zpopmax")
    return popped if is_lowest else popped[::-1]


@_command("zpopmin", -2, "write fast", ONE_KEY, summary="Removes and returns the members with the lowest scores.")
@_command("zpopmax", -2, "write fast", ONE_KEY, summary="Removes and returns the members with the highest scores.")
def zpop(call: Call, keys: Keys) -> object:
    _, key, *options = call.arguments
    if len(options) > 1:
        raise Fault(SYNTAX)
    count = at_least(0, options[0], NOT_POSITIVE) if options else 1
    popped = _pop(keys, key, call.command.name == "zpopmin", count)
    return popped[0] if popped and not options else Pairs(popped)


@_command("bzpopmin", -3, "write blocking", KEYS_BEFORE_TIMEOUT, summary="Waits for a member, then does ZPOPMIN.")
@_command("bzpopmax", -3, "write blocking", KEYS_BEFORE_TIMEOUT, summary="Waits for a member, then does ZPOPMAX.")
def blocking_pop(call: Call, keys: Keys) -> object:
    names, wait_s = call.arguments[1:-1], timeout_s(call.arguments[-1], keys)
    for key in names:
        if popped := _pop(keys, key, call.command.name == "bzpopmin", 1):
            return [key, *popped[0]]
    raise Blocked(names, wait_s, NULL_ARRAY)


@_command("zmpop", -4, "write", counted_keys(1), summary="Pops members from the first sorted set that has some.")
@_command("bzmpop", -5, "write blocking", counted_keys(2), summary="Waits for members of any of some sorted sets.")
def zmpop(call: Call, keys: Keys) -> object:
    return pop_from_any(call, keys, (b"MIN", b"MAX"), _pop)
