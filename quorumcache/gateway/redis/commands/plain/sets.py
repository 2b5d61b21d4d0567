"""Set commands. If sets have a namespace of type set, each member is added and removed by itself."""

from collections.abc import Callable

from quorumcache.gateway.redis.commands.picking import SCANNED_MIN, scan_options
from quorumcache.gateway.redis.commands.plain.hashes import (
    check_collections,
    chosen,
    count_all,
    put_names,
    read_all,
    read_names,
    read_page,
    remove_names,
)
from quorumcache.gateway.redis.commands.sets import random_count
from quorumcache.gateway.redis.execution.table import ALL_FIELDS, ONE_FIELD, CommandCall, plain
from quorumcache.redis_store.database import Steps
from quorumcache.redis_store.globs import Glob
from quorumcache.redis_store.whole_values import SET


@plain("sadd", fields=ALL_FIELDS)
def sadd(call: CommandCall) -> Steps:
    members = dict.fromkeys(call.arguments[2:], b"")
    return (yield from put_names(call, SET, members))


@plain("srem", fields=ALL_FIELDS)
def srem(call: CommandCall) -> Steps:
    return (yield from remove_names(call, SET, call.arguments[2:]))


@plain("smembers")
def smembers(call: CommandCall) -> Steps:
    return set((yield from read_all(call.database, SET, call.arguments[1])))


@plain("scard")
def scard(call: CommandCall) -> Steps:
    return (yield from count_all(call.database, SET, call.arguments[1]))


@plain("sismember", fields=ONE_FIELD)
def sismember(call: CommandCall) -> Steps:
    (entry,) = yield from read_names(call.database, SET, call.arguments[1], call.arguments[2:])
    return int(entry is not None)


@plain("smismember", fields=ALL_FIELDS)
def smismember(call: CommandCall) -> Steps:
    entries = yield from read_names(call.database, SET, call.arguments[1], call.arguments[2:])
    return [int(entry is not None) for entry in entries]


@plain("srandmember")
def srandmember(call: CommandCall) -> Steps:
    options = call.arguments[2:]
    count = random_count(options)
    members = chosen(list((yield from read_all(call.database, SET, call.arguments[1]))), count)
    return members if options else members[0] if members else None


@plain("sscan")
def sscan(call: CommandCall) -> Steps:
    options = scan_options(call.arguments[3:])
    cursor, found = yield from read_page(call, SET, max(options.limit, SCANNED_MIN))
    return [cursor, list(filter(Glob(options.pattern).matches, found))]


def _combined(call: CommandCall, combine: Callable[[list[set[bytes]]], set[bytes]]) -> Steps:
    check_collections(call.database, SET)
    sets = []
    for key in call.arguments[1:]:
        sets.append(set((yield from read_all(call.database, SET, key))))
    return combine(sets)


@plain("sunion")
def sunion(call: CommandCall) -> Steps:
    return (yield from _combined(call, lambda sets: set().union(*sets)))


@plain("sinter")
def sinter(call: CommandCall) -> Steps:
    return (yield from _combined(call, lambda sets: sets[0].intersection(*sets[1:])))


@plain("sdiff")
def sdiff(call: CommandCall) -> Steps:
    return (yield from _combined(call, lambda sets: sets[0].difference(*sets[1:])))
