"""Commands that read, count, copy or remove a range of a sorted set. Each kind of range becomes a range of ranks."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

from quorumcache.client.redis_data.errors import (
    SYNTAX,
    Fault,
)
from quorumcache.client.redis_data.keyspace.keys import Keys
from quorumcache.client.redis_data.keyspace.trees import store
from quorumcache.client.redis_data.structures.sorted_set import Scored, SortedSet
from quorumcache.gateway.redis.commands.paged import TWO_KEYS, is_first_of
from quorumcache.gateway.redis.commands.sorted_sets.members import open_sorted, scored_reply, store_sorted
from quorumcache.gateway.redis.execution.table import ONE_KEY, Call, atomic
from quorumcache.gateway.redis.protocol.numbers import double, index_range, integer
from quorumcache.gateway.redis.protocol.words import Words

#: Returns the first rank of a range, and the rank after its last.
_Ranks = Callable[[SortedSet], tuple[int, int]]
_command = partial(atomic, group="sorted-set")


def _by_rank(low: bytes, high: bytes) -> _Ranks:
    first, last = integer(low), integer(high)
    return lambda members: index_range(first, last, len(members))


def _by_score(low: bytes, high: bytes) -> _Ranks:
    least, most = (double(word.removeprefix(b"(") or b"0", "ERR min or max is not a float") for word in (low, high))
    return lambda members: (
        members.rank_after(least) if low.startswith(b"(") else members.rank(least),
        members.rank(most) if high.startswith(b"(") else members.rank_after(most),
    )


def _by_lex(low: bytes, high: bytes) -> _Ranks:
    """As in Redis, the result is defined only if all members have the same score."""
    if not all(word in (b"-", b"+") or word.startswith((b"(", b"[")) for word in (low, high)):
        raise Fault("ERR min or max not valid string range item")

    def rank(members: SortedSet, word: bytes, after: bytes) -> int:
        if word in (b"-", b"+"):
            return 0 if word == b"-" else len(members)
        return members.by_member.rank(word[1:] + (b"\0" if word.startswith(after) else b""))

    return lambda members: (rank(members, low, after=b"("), rank(members, high, after=b"["))


_PARSERS: Final = {"rank": _by_rank, "score": _by_score, "lex": _by_lex}


@dataclass
class _Query:
    """The options of ZRANGE. For commands such as ZREVRANGEBYSCORE, the name sets `by` and `is_reversed`."""

    by: str
    is_reversed: bool
    with_scores: bool = False
    offset: int = 0
    #: Negative for no limit.
    count: int = -1


def _query(name: str, words: Words) -> _Query:
    query = _Query(name.partition("by")[2] or "rank", name.startswith("zrev"))
    is_general = name in ("zrange", "zrangestore")
    while words:
        if name != "zrangestore" and words.accept(b"WITHSCORES"):
            query.with_scores = True
        elif words.accept(b"LIMIT", 2):
            query.offset, query.count = integer(words.take()), integer(words.take())
        elif is_general and not query.is_reversed and words.accept(b"REV"):
            query.is_reversed = True
        elif is_general and query.by == "rank":
            query.by = "score" if is_first_of(words.take(), (b"BYSCORE", b"BYLEX")) else "lex"
        else:
            raise Fault(SYNTAX)
    if query.by == "rank" and query.count != -1:
        raise Fault(f"{SYNTAX}, LIMIT is only supported in combination with either BYSCORE or BYLEX")
    if query.by == "lex" and query.with_scores:
        raise Fault(f"{SYNTAX}, WITHSCORES not supported in combination with BYLEX")
    return query


def _select(keys: Keys, query: _Query, key: bytes, low: bytes, high: bytes) -> list[Scored]:
    if query.is_reversed and query.by != "rank":
        low, high = high, low
    find_ranks = _PARSERS[query.by](low, high)
    _, members = open_sorted(keys, key)
    start, stop = find_ranks(members)
    step = -1 if query.is_reversed else 1
    if query.by == "rank":
        ranks = range(len(members))[::step][start:stop]
    elif query.offset < 0:
        return []
    else:
        ranks = range(start, stop)[::step][query.offset :][: None if query.count < 0 else query.count]
    rising = ranks[::step]
    return members.range(rising.start, rising.stop)[::step]


@_command("zrange", -4, "readonly", ONE_KEY, summary="Returns a range of members.")
@_command("zrevrange", -4, "readonly", ONE_KEY, summary="Does ZRANGE with REV.")
@_command("zrangebyscore", -4, "readonly", ONE_KEY, summary="Does ZRANGE with BYSCORE.")
@_command("zrevrangebyscore", -4, "readonly", ONE_KEY, summary="Does ZRANGE with BYSCORE and REV.")
@_command("zrangebylex", -4, "readonly", ONE_KEY, summary="Does ZRANGE with BYLEX.")
@_command("zrevrangebylex", -4, "readonly", ONE_KEY, summary="Does ZRANGE with BYLEX and REV.")
def zrange(call: Call, keys: Keys) -> object:
    query = _query(call.command.name, Words(call.arguments[4:]))
    return scored_reply(_select(keys, query, *call.arguments[1:4]), query.with_scores)


@_command("zrangestore", -5, "write denyoom", TWO_KEYS, summary="Stores a range of members in a key.")
def zrangestore(call: Call, keys: Keys) -> int:
    query = _query(call.command.name, Words(call.arguments[5:]))
    return store_sorted(keys, call.arguments[1], dict(_select(keys, query, *call.arguments[2:5])), "zrangestore")


@_command("zcount", 4, "readonly fast", ONE_KEY, summary="Counts the members between two scores.")
@_command("zlexcount", 4, "readonly fast", ONE_KEY, summary="Counts the members between two texts.")
def zcount(call: Call, keys: Keys) -> int:
    find_ranks = (_by_score if call.command.name == "zcount" else _by_lex)(*call.arguments[2:])
    start, stop = find_ranks(open_sorted(keys, call.arguments[1])[1])
    return max(stop - start, 0)


@_command("zremrangebyrank", 4, "write", ONE_KEY, summary="Removes the members between two ranks.")
@_command("zremrangebyscore", 4, "write", ONE_KEY, summary="Removes the members between two scores.")
@_command("zremrangebylex", 4, "write", ONE_KEY, summary="Removes the members between two texts.")
def zremrange(call: Call, keys: Keys) -> int:
    find_ranks = _PARSERS[call.command.name.removeprefix("zremrangeby")](*call.arguments[2:])
    value, members = open_sorted(keys, call.arguments[1])
    start, stop = find_ranks(members)
    if start >= stop:
        return 0
    members.remove_range(start, stop)
    store(keys, value, members.tree, call.command.name)
    return stop - start
