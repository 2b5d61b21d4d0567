"""SORT, which sorts the items of a list, set or sorted set, and may look up other keys for each item."""

from dataclasses import dataclass, field

from quorumcache.gateway.redis.commands.hashes import field_of
from quorumcache.gateway.redis.commands.lists import open_list
from quorumcache.gateway.redis.commands.paged import is_first_of
from quorumcache.gateway.redis.commands.sets import members_of
from quorumcache.gateway.redis.commands.sorted_sets import open_sorted
from quorumcache.gateway.redis.execution.table import ONE_KEY, CommandCall, atomic
from quorumcache.gateway.redis.protocol.numbers import double, integer
from quorumcache.gateway.redis.protocol.words import Words
from quorumcache.redis_store.errors import ErrorReply
from quorumcache.redis_store.executor.batch import TOO_MANY_KEYS, USED_KEYS_MAX
from quorumcache.redis_store.executor.job import TooLarge
from quorumcache.redis_store.keyspace.keys import Keys
from quorumcache.redis_store.keyspace.trees import store_result
from quorumcache.redis_store.structures.node import ITEMS_MAX
from quorumcache.redis_store.structures.tree import PagedList


@dataclass
class _Options:
    is_descending: bool = False
    is_text: bool = False
    #: False after a BY pattern without *.
    is_sorted: bool = True
    offset: int = 0
    #: Negative for no limit.
    count: int = -1
    by: bytes = b"#"
    gets: list[bytes] = field(default_factory=list)
    destination: bytes | None = None


def _options(words: Words, *, may_store: bool) -> _Options:
    options = _Options()
    while words:
        if words.accept(b"ALPHA"):
            options.is_text = True
        elif words.accept(b"LIMIT", 2):
            options.offset, options.count = max(integer(words.take()), 0), integer(words.take())
        elif may_store and words.accept(b"STORE", 1):
            options.destination = words.take()
        elif words.accept(b"BY", 1):
            options.by = words.take()
            options.is_sorted &= b"*" in options.by
        elif words.accept(b"GET", 1):
            options.gets.append(words.take())
        else:
            options.is_descending = is_first_of(words.take(), (b"DESC", b"ASC"))
    return options


def _keys_of(words: list[bytes]) -> list[bytes]:
    try:
        destination = _options(Words(words[2:]), may_store=True).destination
    except ErrorReply:
        destination = None  # The command reports the error when it runs.
    return [words[1]] if destination is None else [words[1], destination]


def _is_valid(keys: Keys, key: bytes) -> bool:
    """Return whether `key` is a valid key. It is made from a pattern and an item, so it may be too long."""
    try:
        keys.database.part_of(key).string_slot(key)
    except ErrorReply:
        return False
    return True


def _look_up(keys: Keys, pattern: bytes, item: bytes) -> bytes | None:
    """Return the value that a BY or GET `pattern` names, with `item` in place of its "*".

    `key*` names a string, `key*->field` names a field of a hash, and `#` names the item itself.
    """
    if pattern == b"#":
        return item
    before, star, after = pattern.partition(b"*")
    suffix, _, name = after.partition(b"->")
    key = before + item + (suffix if name else after)
    if not star or not _is_valid(keys, key) or keys.kind(key) != ("hash" if name else "string"):
        return None
    return field_of(keys, key, name) if name else keys.string(key)


def _check_look_ups(items: list[bytes], patterns: list[bytes]) -> None:
    """Refuse `patterns` that name too many keys, before any of them is loaded."""
    if any(b"*" in pattern for pattern in patterns) and len(set(items)) > USED_KEYS_MAX:
        raise TooLarge(TOO_MANY_KEYS)


def _items(keys: Keys, key: bytes) -> list[bytes]:
    if keys.kind(key) == "set":
        return members_of(keys, key)
    if keys.kind(key) == "zset":
        return [member for member, _ in open_sorted(keys, key)[1].range()]
    return open_list(keys, key)[1].values()


@atomic("sort", -2, "write denyoom other_keys", _keys_of, group="generic", summary="Sorts a list, set or sorted set.")
@atomic("sort_ro", -2, "readonly other_keys", ONE_KEY, group="generic", summary="Does SORT without STORE.")
def sort(call: CommandCall, keys: Keys) -> object:
    options = _options(Words(call.arguments[2:]), may_store=call.command.is_write)

    def order(item: bytes) -> tuple[float, bytes]:
        weight = _look_up(keys, options.by, item)
        if options.is_text:
            return weight is not None, weight or b""
        number = (weight or b"").partition(b"\0")[0]  # Redis reads it as a C string.
        return double(number or b"0", "ERR One or more scores can't be converted into double"), item

    items = _items(keys, call.arguments[1])
    if options.is_sorted:
        _check_look_ups(items, [options.by])
        items = sorted(items, key=order, reverse=options.is_descending)
    elif options.is_descending:
        items = items[::-1]
    items = items[options.offset :][: None if options.count < 0 else options.count]
    if len(items) * len(options.gets) > ITEMS_MAX:
        raise ErrorReply(f"ERR the result has more than {ITEMS_MAX:,} items. Use LIMIT")
    _check_look_ups(items, options.gets)
    found = [_look_up(keys, pattern, item) for item in items for pattern in options.gets or [b"#"]]
    if options.destination is None:
        return found
    value = keys.create(options.destination, "list")
    result = PagedList(value.pages)
    result.insert(0, [item or b"" for item in found])
    store_result(keys, value, result, "sortstore")
    return len(found)
