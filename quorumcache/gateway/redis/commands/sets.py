"""Set commands. A set is a tree whose keys are the members."""

from collections.abc import Iterable
from functools import partial
from typing import Final

from quorumcache.gateway.redis.commands.paged import TWO_KEYS
from quorumcache.gateway.redis.commands.picking import cursor_of, random_positions, scan_items, scan_options
from quorumcache.gateway.redis.execution.table import ALL_KEYS, ONE_KEY, CommandCall, atomic, counted_keys
from quorumcache.gateway.redis.protocol.numbers import (
    at_least,
    integer,
    negatable,
)
from quorumcache.redis_store.errors import NOT_POSITIVE, SYNTAX, ErrorReply
from quorumcache.redis_store.keyspace.items import read_items
from quorumcache.redis_store.keyspace.keys import Keys, Value
from quorumcache.redis_store.keyspace.sets import Members
from quorumcache.redis_store.keyspace.trees import store, store_result
from quorumcache.redis_store.structures.tree import PagedMap
from quorumcache.redis_store.whole_values import SET

_set: Final = partial(atomic, group="set")


def members_of(keys: Keys, key: bytes) -> list[bytes]:
    """Return all members of a set, or none if the key does not exist."""
    return list(read_items(keys, key, SET).all())


def are_integers(words: Iterable[bytes]) -> bool:
    """Return whether all `words` are 64-bit integers."""
    try:
        for word in words:
            integer(word)
    except ErrorReply:
        return False
    return True


def _open(keys: Keys, key: bytes, members: Iterable[bytes] = ()) -> tuple[Value, PagedMap]:
    value = keys.open(key, SET)
    tree = Members(keys, value)
    tree.prefetch(members)
    return value, tree


@_set("sadd", -3, "write denyoom fast", ONE_KEY, summary="Adds members.")
def sadd(call: CommandCall, keys: Keys) -> object:
    _, key, *members = call.arguments
    value, tree = _open(keys, key, members)
    before = [tree.put(member) for member in sorted(members)]
    if before.count(b"") < len(before):  # A member is new, or loses its expiry time.
        store(keys, value, tree, "sadd")
    return before.count(None)


@_set("srem", -3, "write fast", ONE_KEY, summary="Removes members.")
def srem(call: CommandCall, keys: Keys) -> object:
    _, key, *members = call.arguments
    value, tree = _open(keys, key, members)
    if removed := sum(tree.pop(member) is not None for member in members):
        store(keys, value, tree, "srem")
    return removed


@_set("smove", 4, "write fast", TWO_KEYS, summary="Moves a member to another set.")
def smove(call: CommandCall, keys: Keys) -> object:
    _, old, new, member = call.arguments
    if not keys.kind(old):
        return 0
    (source, left), (target, joined) = _open(keys, old), _open(keys, new)
    if (expiry := left.pop(member)) is None:
        return 0
    if old != new:
        is_new = joined.put(member, expiry) is None
        store(keys, source, left, "srem")
        if is_new:
            store(keys, target, joined, "sadd")
    return 1


@_set("smembers", 2, "readonly", ONE_KEY, summary="Returns all members.")
def smembers(call: CommandCall, keys: Keys) -> object:
    return set(members_of(keys, call.arguments[1]))


@_set("scard", 2, "readonly fast", ONE_KEY, summary="Returns the number of members.")
def scard(call: CommandCall, keys: Keys) -> object:
    return len(read_items(keys, call.arguments[1], SET))


@_set("sismember", 3, "readonly fast", ONE_KEY, summary="Tells whether a member exists.")
def sismember(call: CommandCall, keys: Keys) -> object:
    return int(read_items(keys, call.arguments[1], SET).values(call.arguments[2:]) != [None])


@_set("smismember", -3, "readonly fast", ONE_KEY, summary="Tells which members exist.")
def smismember(call: CommandCall, keys: Keys) -> object:
    _, key, *members = call.arguments
    return [int(value is not None) for value in read_items(keys, key, SET).values(members)]


def random_count(options: list[bytes]) -> int:
    """Parse the options of SRANDMEMBER, and return how many members they ask for."""
    if len(options) > 1:
        raise ErrorReply(SYNTAX)
    return negatable(options[0]) if options else 1


@_set("srandmember", -2, "readonly", ONE_KEY, summary="Returns random members.")
def srandmember(call: CommandCall, keys: Keys) -> object:
    _, key, *options = call.arguments
    count = random_count(options)
    members = _pick(keys, _open(keys, key)[1], count)
    return members if options else next(iter(members), None)


@_set("spop", -2, "write fast", ONE_KEY, summary="Removes and returns random members.")
def spop(call: CommandCall, keys: Keys) -> object:
    _, key, *options = call.arguments
    if len(options) > 1:
        raise ErrorReply(SYNTAX)
    count = at_least(0, options[0], NOT_POSITIVE) if options else 1
    value, tree = _open(keys, key)
    if members := _pick(keys, tree, count):
        for member in members:
            tree.pop(member)
        store(keys, value, tree, "spop")
    return set(members) if options else next(iter(members), None)


def _pick(keys: Keys, tree: PagedMap, count: int) -> list[bytes]:
    return [member for member, _ in tree.items_at(random_positions(keys.random, len(tree), count))]


@_set("sscan", -3, "readonly", ONE_KEY, summary="Lists members page by page.")
def sscan(call: CommandCall, keys: Keys) -> object:
    cursor_of(call.arguments[2])
    value, tree = _open(keys, call.arguments[1])
    if not tree:
        return [b"0", []]
    cursor, items = scan_items(call, tree, scan_options(call.arguments[3:]), at_once=value.items is not None)
    return [cursor, [member for member, _ in items]]


def _combined(name: str, keys: Keys, sources: list[bytes]) -> set[bytes]:
    """Return the union, intersection or difference, as the command's `name` says."""
    trees = [_open(keys, key)[1] for key in sources]
    if name.startswith("sunion"):
        return set[bytes]().union(*(tree.keys() for tree in trees))
    is_intersection = name.startswith("sinter")
    first, *others = sorted(trees, key=len) if is_intersection else trees
    members = first.keys()
    for tree in others:
        tree.prefetch(members)
        members = [member for member in members if (member in tree) == is_intersection]
    return set(members)


@_set("sunion", -2, "readonly", ALL_KEYS, summary="Returns the union of sets.")
@_set("sinter", -2, "readonly", ALL_KEYS, summary="Returns the intersection of sets.")
@_set("sdiff", -2, "readonly", ALL_KEYS, summary="Returns the members of the first set that are in no other.")
def combine(call: CommandCall, keys: Keys) -> object:
    return _combined(call.command.name, keys, call.arguments[1:])


@_set("sunionstore", -3, "write denyoom", ALL_KEYS, summary="Stores the union of sets.")
@_set("sinterstore", -3, "write denyoom", ALL_KEYS, summary="Stores the intersection of sets.")
@_set("sdiffstore", -3, "write denyoom", ALL_KEYS, summary="Stores the difference of sets.")
def combine_and_store(call: CommandCall, keys: Keys) -> object:
    members = _combined(call.command.name, keys, call.arguments[2:])
    value = keys.create(call.arguments[1], SET)
    value.items = dict.fromkeys(sorted(members), b"")
    store_result(keys, value, Members(keys, value), call.command.name)
    return len(members)


@_set("sintercard", -3, "readonly", counted_keys(1), summary="Counts the members of the intersection of sets.")
def sintercard(call: CommandCall, keys: Keys) -> object:
    _, word, *words = call.arguments
    count = at_least(1, word, "ERR numkeys should be greater than 0")
    limit = 0
    if count > len(words):
        raise ErrorReply("ERR Number of keys can't be greater than number of args")
    rest = iter(words[count:])
    for option in rest:
        if option.upper() != b"LIMIT" or (given := next(rest, None)) is None:
            raise ErrorReply(SYNTAX)
        limit = at_least(0, given, "ERR LIMIT can't be negative")
    found = len(_combined("sinter", keys, words[:count]))
    return min(found, limit or found)
