"""Unions, intersections and differences of sorted sets. An input may be a set: its members have the score 1."""

from __future__ import annotations

import math
import operator
from collections.abc import Callable
from functools import partial
from typing import Final

from quorumcache.client.redis_data.errors import SYNTAX, Fault
from quorumcache.client.redis_data.keyspace.keys import Keys
from quorumcache.client.redis_data.structures.node import ITEMS_MAX
from quorumcache.gateway.redis.commands.sets import members_of
from quorumcache.gateway.redis.commands.sorted_sets.members import open_sorted, scored_reply, store_sorted
from quorumcache.gateway.redis.execution.table import Call, atomic, counted_keys
from quorumcache.gateway.redis.protocol.numbers import at_least, double, integer
from quorumcache.gateway.redis.protocol.words import Words

_Scores = dict[bytes, float]
_Aggregate = Callable[[float, float], float]
_AGGREGATES: Final[dict[bytes, _Aggregate]] = {b"SUM": operator.add, b"MIN": min, b"MAX": max}
_STORING: Final = counted_keys(2, destination=True)
_command = partial(atomic, group="sorted-set")


class _Source:
    """One input, with its weight."""

    def __init__(self, keys: Keys, key: bytes) -> None:
        self.members = set(members_of(keys, key)) if keys.kind(key) == "set" else open_sorted(keys, key)[1]
        self.weight = 1.0

    def __len__(self) -> int:
        return len(self.members)

    def weighted(self, among: _Scores | None = None) -> _Scores:
        """Return the weighted scores of all members, or only of the members that are `among` some others."""
        if isinstance(self.members, set):
            return dict.fromkeys(self.members if among is None else self.members & among.keys(), self.weight)
        found = self.members.range() if among is None else self.members.scores(among).items()
        return {member: score * self.weight for member, score in found}


def _number(score: float) -> float:
    """Return 0 for an undefined result, such as infinity times 0."""
    return 0.0 if math.isnan(score) else score


def _union(sources: list[_Source], aggregate: _Aggregate) -> _Scores:
    result: _Scores = {}
    # Redis adds in this order, and the order decides how a sum is rounded.
    for source in sorted(sources, key=len):
        for member, score in source.weighted().items():
            result[member] = _number(aggregate(result[member], _number(score)) if member in result else score)
    return result


def _intersection(sources: list[_Source], aggregate: _Aggregate) -> _Scores:
    smallest, *others = sorted(sources, key=len)
    result = _union([smallest], aggregate)
    for source in others:
        shared = source.weighted(among=result)
        result = {member: _number(aggregate(result[member], score)) for member, score in shared.items()}
    return result


def _difference(sources: list[_Source]) -> _Scores:
    result = sources[0].weighted()
    for source in sources[1:]:
        for member in source.weighted(among=result):
            del result[member]
    return result


def _sources(name: str, keys: Keys, words: Words) -> list[_Source]:
    count = integer(words.take())
    if count < 1:
        raise Fault(f"ERR at least 1 input key is needed for '{name}' command")
    if count > len(words):
        raise Fault(SYNTAX)
    return [_Source(keys, words.take()) for _ in range(count)]


@_command("zunion", -3, "readonly", counted_keys(1), summary="Returns the union of sorted sets.")
@_command("zinter", -3, "readonly", counted_keys(1), summary="Returns the intersection of sorted sets.")
@_command("zdiff", -3, "readonly", counted_keys(1), summary="Returns the members that only the first key has.")
@_command("zunionstore", -4, "write denyoom", _STORING, summary="Stores the result of ZUNION.")
@_command("zinterstore", -4, "write denyoom", _STORING, summary="Stores the result of ZINTER.")
@_command("zdiffstore", -4, "write denyoom", _STORING, summary="Stores the result of ZDIFF.")
def combine(call: Call, keys: Keys) -> object:
    name, words = call.command.name, Words(call.arguments[1:])
    destination = words.take() if name.endswith("store") else None
    sources = _sources(name, keys, words)
    is_difference, aggregate, with_scores = name.startswith("zdiff"), _AGGREGATES[b"SUM"], False
    while words:
        if destination is None and words.accept(b"WITHSCORES"):
            with_scores = True
        elif not is_difference and words.accept(b"WEIGHTS", len(sources)):
            for source in sources:
                source.weight = double(words.take(), "ERR weight value is not a float")
        elif not is_difference and words.accept(b"AGGREGATE", 1) and words[0].upper() in _AGGREGATES:
            aggregate = _AGGREGATES[words.take().upper()]
        else:
            raise Fault(SYNTAX)
    if is_difference:
        result = _difference(sources)
    else:
        result = (_union if name.startswith("zunion") else _intersection)(sources, aggregate)
    if destination is not None:
        return store_sorted(keys, destination, result, name)
    return scored_reply(sorted(result.items(), key=operator.itemgetter(1, 0)), with_scores)


@_command("zintercard", -3, "readonly", counted_keys(1), summary="Counts the intersection of sorted sets.")
def zintercard(call: Call, keys: Keys) -> int:
    words, limit = Words(call.arguments[1:]), 0
    sources = _sources(call.command.name, keys, words)
    while words.accept(b"LIMIT", 1):
        limit = at_least(0, words.take(), "ERR LIMIT can't be negative")
    words.end()
    return min(len(_intersection(sources, min)), limit or ITEMS_MAX)
