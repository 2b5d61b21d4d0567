"""Commands that treat a string as bits. Bit 0 is the highest bit of the first byte, and bits past the end are 0."""

import operator
from collections.abc import Iterator
from functools import partial, reduce
from typing import Final, NamedTuple

from quorumcache.gateway.redis.commands.paged import (
    is_first_of,
)
from quorumcache.gateway.redis.execution.table import ONE_KEY, CommandCall, atomic
from quorumcache.gateway.redis.protocol.numbers import at_least, index_range, integer
from quorumcache.gateway.redis.protocol.words import Words
from quorumcache.redis_store.errors import SYNTAX, ErrorReply
from quorumcache.redis_store.keyspace.keys import Keys
from quorumcache.redis_store.keyspace.strings import String

_BAD_OFFSET: Final = "ERR bit offset is not an integer or out of range"
_OFFSET_MAX: Final = (1 << 32) - 1
_FIELD_TYPES: Final = {b"%c%d" % (sign, width) for sign in b"iu" for width in range(1, 65)} - {b"u64"}
_OPERATORS: Final = {b"AND": operator.and_, b"OR": operator.or_, b"XOR": operator.xor}
#: A search or count converts this many bits at a time into a number.
_PIECE_BITS: Final = 8 << 18
_command = partial(atomic, group="bitmap")


def _offset(word: bytes, unit: int = 1) -> int:
    offset = at_least(0, word, _BAD_OFFSET) * unit
    if offset > _OFFSET_MAX:
        raise ErrorReply(_BAD_OFFSET)
    return offset


def _bytes_of(start: int, stop: int) -> tuple[int, int]:
    """Return the start and stop of the bytes that have the bits from `start` to before `stop`."""
    return start // 8, (stop + 7) // 8


def _read(data: String, start: int, stop: int) -> int:
    """Return the bits from `start` to before `stop` as a number."""
    first, end = _bytes_of(start, stop)
    return int.from_bytes(data.read(first, end).ljust(end - first, b"\0")) >> (-stop % 8) & ((1 << (stop - start)) - 1)


def _write(data: String, start: int, stop: int, number: int) -> None:
    """Set the bits from `start` to before `stop`, which have to exist, to the lowest bits of `number`."""
    first, end = _bytes_of(start, stop)
    if flipped := _read(data, start, stop) ^ (number % (1 << (stop - start))):
        data.write(first, (int.from_bytes(data.read(first, end)) ^ (flipped << (-stop % 8))).to_bytes(end - first))


@_command("getbit", 3, "readonly fast", ONE_KEY, summary="Returns one bit.")
def getbit(call: CommandCall, keys: Keys) -> int:
    at = _offset(call.arguments[2])
    return _read(String(keys, call.arguments[1]), at, at + 1)


@_command("setbit", 4, "write denyoom", ONE_KEY, summary="Sets one bit, and returns its previous value.")
def setbit(call: CommandCall, keys: Keys) -> int:
    _, key, offset, bit = call.arguments
    at = _offset(offset)
    if bit not in (b"0", b"1"):
        raise ErrorReply("ERR bit is not an integer or out of range")
    data = String(keys, key)
    data.grow(at // 8 + 1)
    old = _read(data, at, at + 1)
    _write(data, at, at + 1, int(bit))
    if data.is_changed:
        data.save()
        keys.notify("setbit", key)
    return old


def _unit(words: list[bytes]) -> int:
    return 1 if words and is_first_of(words[0], (b"BIT", b"BYTE")) else 8


def _bit_range(data: String, first: int, last: int, unit: int) -> tuple[int, int]:
    """Return the start and stop in bits.

    Unlike in lists, a negative `last` that points before the string is moved to the first byte or bit.
    """
    length = len(data) * 8 // unit
    start, stop = index_range(first, max(last, -length), length)
    return start * unit, stop * unit


@_command("bitcount", -2, "readonly", ONE_KEY, summary="Counts the bits that are 1.")
def bitcount(call: CommandCall, keys: Keys) -> int:
    _, key, *words = call.arguments
    if len(words) not in (0, 2, 3):
        raise ErrorReply(SYNTAX)
    first, last = map(integer, words[:2]) if words else (0, -1)
    unit = _unit(words[2:])
    data = String(keys, key)
    start, stop = (0, 0) if last < first < 0 else _bit_range(data, first, last, unit)
    data.prefetch([_bytes_of(start, stop)])
    return sum(_read(data, at, min(at + _PIECE_BITS, stop)).bit_count() for at in range(start, stop, _PIECE_BITS))


@_command("bitpos", -3, "readonly", ONE_KEY, summary="Returns the position of the first 0 or 1.")
def bitpos(call: CommandCall, keys: Keys) -> int:
    bit = integer(call.arguments[2])
    words = call.arguments[3:]
    if bit not in (0, 1):
        raise ErrorReply("ERR The bit argument must be 1 or 0.")
    if len(words) > 3:
        raise ErrorReply(SYNTAX)
    first = integer(words[0]) if words else 0
    unit = _unit(words[2:])
    has_end = len(words) > 1
    last = integer(words[1]) if has_end else -1
    data = String(keys, call.arguments[1])
    if not keys.kind(call.arguments[1]):
        return -1 if bit else 0
    start, stop = _bit_range(data, first, last, unit)
    for count, at in enumerate(range(start, stop, _PIECE_BITS)):
        if count.bit_count() == 1:  # Each round trip loads as much as all earlier ones.
            data.prefetch([_bytes_of(at, min(at + count * _PIECE_BITS, stop))])
        end = min(at + _PIECE_BITS, stop)
        if matches := _read(data, at, end) ^ (0 if bit else (1 << (end - at)) - 1):
            return end - matches.bit_length()
    return -1 if bit or has_end or start == stop else stop


@_command("bitop", -4, "write denyoom", (2, -1, 1), summary="Stores the AND, OR, XOR or NOT of strings.")
def bitop(call: CommandCall, keys: Keys) -> int:
    _, word, destination, *names = call.arguments
    operation = word.upper()
    if operation != b"NOT" and operation not in _OPERATORS:
        raise ErrorReply(SYNTAX)
    if operation == b"NOT" and len(names) > 1:
        raise ErrorReply("ERR BITOP NOT must be called with a single source key.")
    sources = [keys.string(name) or b"" for name in names]
    size = max(map(len, sources))
    if operation == b"NOT":
        operation = b"XOR"
        sources = [*sources, b"\xff" * size]
    if size:
        result = reduce(_OPERATORS[operation], (int.from_bytes(source, "little") for source in sources))
        keys.set_string(destination, result.to_bytes(size, "little"))
        keys.notify("set", destination)
    elif keys.delete(destination):
        keys.notify("del", destination)
    return size


class _FieldStep(NamedTuple):
    """One GET, SET or INCRBY of BITFIELD."""

    action: bytes
    is_signed: bool
    start: int
    stop: int
    number: int
    overflow: bytes

    def run(self, data: String) -> int | None:
        size = 1 << (self.stop - self.start)
        least = -size // 2 if self.is_signed else 0
        old = (_read(data, self.start, self.stop) - least) % size + least
        if self.action == b"GET":
            return old
        if self.action == b"INCRBY":
            wanted = old + self.number
        else:
            wanted = self.number if self.is_signed else self.number % (1 << 64)
        new = min(max(wanted, least), least + size - 1) if self.overflow == b"SAT" else (wanted - least) % size + least
        if new != wanted and self.overflow == b"FAIL":
            return None
        _write(data, self.start, self.stop, new)
        return old if self.action == b"SET" else new


def _field_steps(words: Words) -> Iterator[_FieldStep]:
    overflow = b"WRAP"
    while words:
        action = words[0].upper()
        if words.accept(b"OVERFLOW", 1):
            overflow = words.take().upper()
            if overflow not in (b"WRAP", b"SAT", b"FAIL"):
                raise ErrorReply("ERR Invalid OVERFLOW type specified")
        elif words.accept(b"GET", 2) or words.accept(b"SET", 3) or words.accept(b"INCRBY", 3):
            kind = words.take()
            place = words.take()
            if kind not in _FIELD_TYPES:
                raise ErrorReply(
                    "ERR Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported but i64 is."
                )
            width = int(kind[1:])
            start = _offset(place[1:], width) if place.startswith(b"#") else _offset(place)
            number = 0 if action == b"GET" else integer(words.take())
            yield _FieldStep(action, kind.startswith(b"i"), start, start + width, number, overflow)
        else:
            raise ErrorReply(SYNTAX)


@_command("bitfield", -2, "write denyoom", ONE_KEY, summary="Reads, sets and increments integers within a string.")
@_command("bitfield_ro", -2, "readonly fast", ONE_KEY, summary="Reads integers within a string.")
def bitfield(call: CommandCall, keys: Keys) -> object:
    key = call.arguments[1]
    steps = list(_field_steps(Words(call.arguments[2:])))
    written_bits = max((step.stop for step in steps if step.action != b"GET"), default=0)
    if written_bits and not call.command.is_write:
        raise ErrorReply("ERR BITFIELD_RO only supports the GET subcommand")
    data = String(keys, key)
    data.grow((written_bits + 7) // 8)
    data.prefetch(_bytes_of(step.start, step.stop) for step in steps)
    replies = [step.run(data) for step in steps]
    # As in Redis, a write that OVERFLOW FAIL refuses still grows the string, but publishes no event.
    has_event = any(step.action != b"GET" and reply is not None for step, reply in zip(steps, replies, strict=True))
    if data.is_changed:
        data.save()
        if has_event:
            keys.notify("setbit", key)
    return replies
