"""Commands that add, list, delete and trim the entries of a stream."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import Final

from quorumcache.client.redis_data.errors import (
    NO_SUCH_KEY,
    SYNTAX,
    Fault,
    wrong_arguments,
)
from quorumcache.client.redis_data.keyspace.keys import Keys, Value
from quorumcache.client.redis_data.structures.node import ITEMS_MAX
from quorumcache.client.redis_data.structures.stream import ID_MAX, ID_MIN, Stream
from quorumcache.gateway.redis.commands.streams.ids import (
    entries_reply,
    id_text,
    interval,
    next_id,
    parse_id,
    parse_new_id,
)
from quorumcache.gateway.redis.execution.table import ONE_KEY, Call, atomic
from quorumcache.gateway.redis.protocol.encoding import NULL_ARRAY, OK
from quorumcache.gateway.redis.protocol.numbers import integer
from quorumcache.gateway.redis.protocol.words import Words

#: Trimming with ~ deletes entries in steps of this size, and at most `_TRIM_LIMIT` by default. Redis uses the same
#: numbers.
_TRIM_STEP: Final = 100
_TRIM_LIMIT: Final = 10_000
_command = partial(atomic, group="stream")


def open_stream(keys: Keys, key: bytes) -> tuple[Value, Stream]:
    """Return the value of a key and its stream. The value's body is empty if the key does not exist."""
    value = keys.open(key, "stream")
    return value, Stream(value.pages, value.body)


def save_stream(keys: Keys, value: Value, stream: Stream, *events: str) -> None:
    """Store a stream, even without entries, and publish `events`."""
    stream.write_totals()
    value.body = stream.tree.save()
    keys.save(value)
    for event in events:
        keys.notify(event, value.key)


@dataclass
class _Trim:
    """The options of XTRIM, which XADD has too."""

    #: The length of MAXLEN, or the id of MINID.
    threshold: int | bytes | None = None
    is_approximate: bool = False
    limit: int | None = None

    def accept(self, words: Words) -> bool:
        """Read one option. Return False if the next word is not one of these options."""
        if words.accept(b"LIMIT", 1):
            self.limit = _not_negative(words.take(), "LIMIT")
            return True
        by_length = words.accept(b"MAXLEN", 1)
        if not by_length and not words.accept(b"MINID", 1):
            return False
        if self.threshold is not None:
            raise Fault(f"{SYNTAX}, MAXLEN and MINID options at the same time are not compatible")
        self.is_approximate = not words.accept(b"=", 1) and words.accept(b"~", 1)
        self.threshold = _not_negative(words.take(), "MAXLEN") if by_length else parse_id(words.take())
        return True

    def check(self, *, is_required: bool) -> None:
        if self.threshold is None and self.limit:
            raise Fault(f"{SYNTAX}, LIMIT cannot be used without specifying a trimming strategy")
        if self.threshold is None and is_required:
            raise Fault(f"{SYNTAX}, XTRIM must be called with a trimming strategy")
        if self.limit is not None and not self.is_approximate:
            raise Fault(f"{SYNTAX}, LIMIT cannot be used without the special ~ option")

    def apply(self, stream: Stream) -> int:
        """Delete the oldest entries. Return their number."""
        if self.threshold is None:
            return 0
        length = len(stream.entries)
        count = (
            max(length - self.threshold, 0) if isinstance(self.threshold, int) else stream.entries.rank(self.threshold)
        )
        if self.is_approximate:
            count = min(count, _TRIM_LIMIT if self.limit is None else self.limit or count)
            if count < length:
                count -= count % _TRIM_STEP
        stream.entries.delete_range(0, count)
        return count


def _not_negative(word: bytes, option: str) -> int:
    if integer(word) < 0:
        raise Fault(f"ERR The {option} argument must be >= 0.")
    return integer(word)


@_command("xadd", -5, "write denyoom fast", ONE_KEY, summary="Appends an entry to a stream.")
def xadd(call: Call, keys: Keys) -> object:
    words, trim, may_create = Words(call.arguments[2:]), _Trim(), True
    while words:
        if words.accept(b"NOMKSTREAM"):
            may_create = False
        elif not trim.accept(words):
            break
    lowest, highest = parse_new_id(words.take() if words else b"*", keys.now_ms)
    trim.check(is_required=False)
    if not words or len(words) % 2:
        raise wrong_arguments("xadd")
    if highest == ID_MIN:
        raise Fault("ERR The ID specified in XADD must be greater than 0-0")
    value, stream = open_stream(keys, call.arguments[1])
    if not value.body and not may_create:
        return None
    if stream.totals.last_id == ID_MAX:
        raise Fault("ERR The stream has exhausted the last possible ID, unable to add more items")
    id_ = max(lowest, next_id(stream.totals.last_id))
    if id_ > highest:
        raise Fault("ERR The ID specified in XADD is equal or smaller than the target stream top item")
    stream.add(id_, list(words))
    events = ("xadd", "xtrim") if trim.apply(stream) else ("xadd",)
    save_stream(keys, value, stream, *events)
    return id_text(id_)


@_command("xtrim", -4, "write", ONE_KEY, summary="Deletes the oldest entries of a stream.")
def xtrim(call: Call, keys: Keys) -> int:
    words, trim = Words(call.arguments[2:]), _Trim()
    while words:
        if not trim.accept(words):
            raise Fault(SYNTAX)
    trim.check(is_required=True)
    value, stream = open_stream(keys, call.arguments[1])
    count = trim.apply(stream)
    if count:
        save_stream(keys, value, stream, "xtrim")
    return count


@_command("xdel", -3, "write fast", ONE_KEY, summary="Deletes entries of a stream.")
def xdel(call: Call, keys: Keys) -> int:
    value, stream = open_stream(keys, call.arguments[1])
    if not value.body:
        return 0
    ids = [parse_id(word) for word in call.arguments[2:]]
    stream.entries.prefetch(ids)
    deleted = [id_ for id_ in ids if stream.entries.pop(id_) is not None]
    if deleted:
        stream.totals.deleted_id = max(stream.totals.deleted_id, *deleted)
        save_stream(keys, value, stream, "xdel")
    return len(deleted)


@_command("xlen", 2, "readonly fast", ONE_KEY, summary="Returns the number of entries.")
def xlen(call: Call, keys: Keys) -> int:
    return len(open_stream(keys, call.arguments[1])[1].entries)


@_command("xrange", -4, "readonly", ONE_KEY, summary="Returns the entries between two ids.")
@_command("xrevrange", -4, "readonly", ONE_KEY, summary="Returns the entries between two ids, the latest first.")
def xrange(call: Call, keys: Keys) -> object:
    _, key, first, second, *options = call.arguments
    reverse, words, count = call.command.name == "xrevrange", Words(options), ITEMS_MAX
    low, high = interval(second, first) if reverse else interval(first, second)
    while words.accept(b"COUNT", 1):
        count = integer(words.take())
    words.end()
    value, stream = open_stream(keys, key)
    if value.body and count <= 0:
        return NULL_ARRAY
    return entries_reply(stream.range(low, high, count, reverse=reverse))


@_command("xsetid", -3, "write denyoom fast", ONE_KEY, summary="Sets the last id of a stream.")
def xsetid(call: Call, keys: Keys) -> object:
    last_id, words = parse_id(call.arguments[2]), Words(call.arguments[3:])
    too_small = "ERR The ID specified in XSETID is smaller than"
    added, deleted_id = None, ID_MIN
    while words:
        if words.accept(b"ENTRIESADDED", 1):
            if (added := integer(words.take())) < 0:
                raise Fault("ERR entries_added must be positive")
        elif words.accept(b"MAXDELETEDID", 1):
            if (deleted_id := parse_id(words.take())) > last_id:
                raise Fault(f"{too_small} the provided max_deleted_entry_id")
        else:
            raise Fault(SYNTAX)
    value, stream = open_stream(keys, call.arguments[1])
    totals = stream.totals
    if not value.body:
        raise Fault(NO_SUCH_KEY)
    if last_id < totals.deleted_id:
        raise Fault(f"{too_small} current max_deleted_entry_id")
    if last_id < stream.end_id(last=True):
        raise Fault(f"{too_small} the target stream top item")
    if added is not None and added < len(stream.entries):
        raise Fault("ERR The entries_added specified in XSETID is smaller than the target stream length")
    totals.last_id = last_id
    totals.added = totals.added if added is None else added
    totals.deleted_id = totals.deleted_id if deleted_id == ID_MIN else deleted_id
    save_stream(keys, value, stream, "xsetid")
    return OK
