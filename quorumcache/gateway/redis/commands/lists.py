"""List commands, with the blocking pops. A list is a `PagedList`, whose left end is position 0."""

from collections.abc import Iterator
from functools import partial
from itertools import islice
from typing import Final

from quorumcache.gateway.redis.commands.paged import KEYS_BEFORE_TIMEOUT, TWO_KEYS, is_first_of, pop_from_any, timeout_s
from quorumcache.gateway.redis.execution.table import ONE_KEY, CommandCall, atomic, counted_keys
from quorumcache.gateway.redis.protocol.encoding import NULL_ARRAY, OK
from quorumcache.gateway.redis.protocol.numbers import at_least, index_range, integer, negatable
from quorumcache.gateway.redis.protocol.words import Words
from quorumcache.redis_store.errors import NO_SUCH_KEY, NOT_POSITIVE, SYNTAX, ErrorReply, wrong_arguments
from quorumcache.redis_store.keyspace.keys import Blocked, Keys, Value
from quorumcache.redis_store.keyspace.trees import store
from quorumcache.redis_store.structures.tree import PagedList

_ENDS: Final = (b"LEFT", b"RIGHT")
_command = partial(atomic, group="list")


def open_list(keys: Keys, key: bytes) -> tuple[Value, PagedList]:
    """Return the value of a key and its list, which is empty if the key does not exist."""
    value = keys.open(key, "list")
    return value, PagedList(value.pages, value.body)


# --- pushes and pops ---


@_command("lpush", -3, "write denyoom fast", ONE_KEY, summary="Prepends items to a list.")
@_command("rpush", -3, "write denyoom fast", ONE_KEY, summary="Appends items to a list.")
@_command("lpushx", -3, "write denyoom fast", ONE_KEY, summary="Prepends items to a list that exists.")
@_command("rpushx", -3, "write denyoom fast", ONE_KEY, summary="Appends items to a list that exists.")
def push(call: CommandCall, keys: Keys) -> int:
    _, key, *new = call.arguments
    if call.command.name.endswith("x") and keys.find(key, "list") is None:
        return 0
    return _push(keys, key, call.command.name.startswith("l"), new)


def _push(keys: Keys, key: bytes, is_left: bool, new: list[bytes]) -> int:
    value, items = open_list(keys, key)
    items.insert(0 if is_left else len(items), new[::-1] if is_left else new)
    store(keys, value, items, "lpush" if is_left else "rpush")
    return len(items)


def _pop(keys: Keys, key: bytes, is_left: bool, count: int) -> list[bytes]:
    value, items = open_list(keys, key)
    start, stop = (0, count) if is_left else (len(items) - count, len(items))
    popped = items.values(start, stop)
    if popped:
        items.delete_range(start, stop)
        store(keys, value, items, "lpop" if is_left else "rpop")
    return popped if is_left else popped[::-1]


@_command("lpop", -2, "write fast", ONE_KEY, summary="Removes and returns the first items of a list.")
@_command("rpop", -2, "write fast", ONE_KEY, summary="Removes and returns the last items of a list.")
def pop(call: CommandCall, keys: Keys) -> object:
    _, key, *options = call.arguments
    if len(options) > 1:
        raise wrong_arguments(call.command.name)
    count = at_least(0, options[0], NOT_POSITIVE) if options else 1
    popped = _pop(keys, key, call.command.name == "lpop", count)
    if options:
        return popped if popped or keys.kind(key) else NULL_ARRAY
    return popped[0] if popped else None


@_command("blpop", -3, "write blocking", KEYS_BEFORE_TIMEOUT, summary="Waits for the first item of any of some lists.")
@_command("brpop", -3, "write blocking", KEYS_BEFORE_TIMEOUT, summary="Waits for the last item of any of some lists.")
def blocking_pop(call: CommandCall, keys: Keys) -> object:
    names = call.arguments[1:-1]
    wait_s = timeout_s(call.arguments[-1], keys)
    for key in names:
        if popped := _pop(keys, key, call.command.name == "blpop", 1):
            return [key, popped[0]]
    raise Blocked(names, wait_s, NULL_ARRAY)


@_command("lmpop", -4, "write", counted_keys(1), summary="Pops items from the first list that has some.")
@_command("blmpop", -5, "write blocking", counted_keys(2), summary="Waits for items of any of some lists.")
def lmpop(call: CommandCall, keys: Keys) -> object:
    return pop_from_any(call, keys, _ENDS, _pop)


@_command("lmove", 5, "write denyoom", TWO_KEYS, summary="Moves an item from one list to another.")
@_command("rpoplpush", 3, "write denyoom", TWO_KEYS, summary="Moves the last item of a list to the front of another.")
@_command("blmove", 6, "write denyoom blocking", TWO_KEYS, summary="Waits for an item, then does LMOVE.")
@_command("brpoplpush", 4, "write denyoom blocking", TWO_KEYS, summary="Waits for an item, then does RPOPLPUSH.")
def move(call: CommandCall, keys: Keys) -> object:
    _, source, destination, *options = call.arguments
    from_left, to_left = [is_first_of(word, _ENDS) for word in options[:2]] if len(options) > 1 else (False, True)
    wait_s = timeout_s(options[-1], keys) if "blocking" in call.command.flags else None
    _, items = open_list(keys, source)
    if not items:
        if wait_s is None:
            return None
        raise Blocked([source], wait_s, NULL_ARRAY)
    at = 0 if from_left else len(items) - 1
    moved = items.values(at, at + 1)
    # The push comes first: it may be refused, and a list that is its own destination must not become empty.
    _push(keys, destination, to_left, moved)
    _pop(keys, source, from_left, 1)
    return moved[0]


# --- by position ---


@_command("llen", 2, "readonly fast", ONE_KEY, summary="Returns the length of a list.")
def llen(call: CommandCall, keys: Keys) -> int:
    return len(open_list(keys, call.arguments[1])[1])


@_command("lrange", 4, "readonly", ONE_KEY, summary="Returns a range of a list.")
def lrange(call: CommandCall, keys: Keys) -> object:
    first, last = map(integer, call.arguments[2:])
    _, items = open_list(keys, call.arguments[1])
    return items.values(*index_range(first, last, len(items)))


@_command("ltrim", 4, "write", ONE_KEY, summary="Keeps only a range of a list.")
def ltrim(call: CommandCall, keys: Keys) -> object:
    first, last = map(integer, call.arguments[2:])
    value, items = open_list(keys, call.arguments[1])
    if items:
        start, stop = index_range(first, last, len(items))
        items.delete_range(stop, len(items))
        items.delete_range(0, start)
        store(keys, value, items, "ltrim")
    return OK


def _position(word: bytes, length: int) -> int | None:
    index = integer(word)
    return index % length if -length <= index < length else None


@_command("lindex", 3, "readonly", ONE_KEY, summary="Returns the item at an index.")
def lindex(call: CommandCall, keys: Keys) -> object:
    _, items = open_list(keys, call.arguments[1])
    at = _position(call.arguments[2], len(items)) if items else None
    return None if at is None else items.values(at, at + 1)[0]


@_command("lset", 4, "write denyoom", ONE_KEY, summary="Replaces the item at an index.")
def lset(call: CommandCall, keys: Keys) -> object:
    _, key, index, item = call.arguments
    value, items = open_list(keys, key)
    if not items:
        raise ErrorReply(NO_SUCH_KEY)
    at = _position(index, len(items))
    if at is None:
        raise ErrorReply("ERR index out of range")
    items.replace(at, item)
    store(keys, value, items, "lset")
    return OK


# --- by content ---


def _matches(items: PagedList, wanted: bytes, *, reverse: bool = False, within: int = 0) -> Iterator[int]:
    """Yield the positions of `wanted`. If `within` is not 0, compare only that many items."""
    for distance, (_, item) in enumerate(islice(items.scan(reverse=reverse), within or None)):
        if item == wanted:
            yield len(items) - 1 - distance if reverse else distance


@_command("linsert", 5, "write denyoom", ONE_KEY, summary="Inserts an item before or after another.")
def linsert(call: CommandCall, keys: Keys) -> int:
    _, key, side, pivot, item = call.arguments
    is_after = is_first_of(side, (b"AFTER", b"BEFORE"))
    value, items = open_list(keys, key)
    at = next(_matches(items, pivot), None)
    if at is None:
        return -1 if items else 0
    items.insert(at + is_after, [item])
    store(keys, value, items, "linsert")
    return len(items)


@_command("lrem", 4, "write", ONE_KEY, summary="Removes the items that equal a value.")
def lrem(call: CommandCall, keys: Keys) -> int:
    count = negatable(call.arguments[2])
    value, items = open_list(keys, call.arguments[1])
    found = sorted(islice(_matches(items, call.arguments[3], reverse=count < 0), abs(count) or None))
    for at in reversed(found):
        items.delete_range(at, at + 1)
    if found:
        store(keys, value, items, "lrem")
    return len(found)


@_command("lpos", -3, "readonly", ONE_KEY, summary="Returns the indexes of the items that equal a value.")
def lpos(call: CommandCall, keys: Keys) -> object:
    rank = 1
    count = None
    within = 0
    words = Words(call.arguments[3:])
    while words:
        if words.accept(b"RANK", 1):
            rank = negatable(words.take())
            if not rank:
                raise ErrorReply(
                    "ERR RANK can't be zero: use 1 to start from the first match, 2 from the second ... "
                    "or use negative to start from the end of the list"
                )
        elif words.accept(b"COUNT", 1):
            count = at_least(0, words.take(), "ERR COUNT can't be negative")
        elif words.accept(b"MAXLEN", 1):
            within = at_least(0, words.take(), "ERR MAXLEN can't be negative")
        else:
            raise ErrorReply(SYNTAX)
    _, items = open_list(keys, call.arguments[1])
    found = islice(_matches(items, call.arguments[2], reverse=rank < 0, within=within), abs(rank) - 1, None)
    return next(found, None) if count is None else list(islice(found, count or None))
