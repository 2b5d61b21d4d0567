"""Commands that treat a string as bits. Bit 0 is the highest bit of the first byte, and bits past the end are 0."""

from __future__ import annotations

import operator
from collections.abc import Iterator
from functools import partial, reduce
from typing import Final, NamedTuple

from quorumcache.client.redis_data.errors import (
    SYNTAX,
    Fault,
)
from quorumcache.client.redis_data.keyspace.keys import Keys
from quorumcache.gateway.redis.commands.paged import (
    is_first_of,
)
from quorumcache.gateway.redis.execution.table import ONE_KEY, Call, atomic
from quorumcache.gateway.redis.protocol.numbers import at_least, index_range, integer
from quorumcache.gateway.redis.protocol.words import Words

_BAD_OFFSET: Final = "ERR bit offset is not an integer or out of range"
_OFFSET_MAX: Final = (1 << 32) - 1
_FIELD_TYPES: Final = {b"%c%d" % (sign, width) for sign in b"iu" for width in range(1, 65)} - {b"u64"}
_OPERATORS: Final = {b"AND": operator.and_, b"OR": operator.or_, b"XOR": operator.xor}
_command = partial(atomic, group="bitmap")


def _offset(word: bytes, unit: int = 1) -> int:
    offset = at_least(0, word, _BAD_OFFSET) * unit
    if offset > _OFFSET_MAX:
        raise Fault(_BAD_OFFSET)
    return offset


def _read(data: bytes | bytearray, start: int, stop: int) -> int:
    """Return the bits from `start` to before `stop` as a number."""
    first, end = start // 8, (stop + 7) // 8
    return int.from_bytes(data[first:end].ljust(end - first, b"\0")) >> (-stop % 8) & ((1 << (stop - start)) - 1)


def _write(data: bytearray, start: int, stop: int, number: int) -> None:
    """Set the bits from `start` to before `stop`, which have to exist, to the lowest bits of `number`."""
    first, end = start // 8, (stop + 7) // 8
    flipped = _read(data, start, stop) ^ (number % (1 << (stop - start)))
    data[first:end] = (int.from_bytes(data[first:end]) ^ (flipped << (-stop % 8))).to_bytes(end - first)


def _grown(keys: Keys, key: bytes, bits: int) -> bytearray:
    """Return a copy of a string that has at least `bits` bits."""
    data, size = keys.string(key) or b"", (bits + 7) // 8
    keys.database.part_of(key).check_size(size)
    return bytearray(data.ljust(size, b"\0"))


def _save_if_changed(keys: Keys, key: bytes, data: bytearray, *, has_event: bool = True) -> None:
    if data != (keys.string(key) or b""):
        keys.change_string(key, bytes(data))
        if has_event:
            keys.notify("setbit", key)


@_command("getbit", 3, "readonly fast", ONE_KEY, summary="Returns one bit.")
def getbit(call: Call, keys: Keys) -> int:
    at = _offset(call.arguments[2])
    return _read(keys.string(call.arguments[1]) or b"", at, at + 1)


@_command("setbit", 4, "write denyoom", ONE_KEY, summary="Sets one bit, and returns its previous value.")
def setbit(call: Call, keys: Keys) -> int:
    _, key, offset, bit = call.arguments
    at = _offset(offset)
    if bit not in (b"0", b"1"):
        raise Fault("ERR bit is not an integer or out of range")
    data = _grown(keys, key, at + 1)
    old = _read(data, at, at + 1)
    _write(data, at, at + 1, int(bit))
    _save_if_changed(keys, key, data)
    return old


def _unit(words: list[bytes]) -> int:
    return 1 if words and is_first_of(words[0], (b"BIT", b"BYTE")) else 8


def _bit_range(data: bytes, first: int, last: int, unit: int) -> tuple[int, int]:
    """Return the start and stop in bits.

    Unlike in lists, a negative `last` that points before the string is moved to the first byte or bit.
    """
    length = len(data) * 8 // unit
    start, stop = index_range(first, max(last, -length), length)
    return start * unit, stop * unit


@_command("bitcount", -2, "readonly", ONE_KEY, summary="Counts the bits that are 1.")
def bitcount(call: Call, keys: Keys) -> int:
    _, key, *words = call.arguments
    if len(words) not in (0, 2, 3):
        raise Fault(SYNTAX)
    first, last = map(integer, words[:2]) if words else (0, -1)
    unit, data = _unit(words[2:]), keys.string(key) or b""
    return 0 if last < first < 0 else _read(data, *_bit_range(data, first, last, unit)).bit_count()


@_command("bitpos", -3, "readonly", ONE_KEY, summary="Returns the position of the first 0 or 1.")
def bitpos(call: Call, keys: Keys) -> int:
    bit, words = integer(call.arguments[2]), call.arguments[3:]
    if bit not in (0, 1):
        raise Fault("ERR The bit argument must be 1 or 0.")
    if len(words) > 3:
        raise Fault(SYNTAX)
    first, unit, has_end = integer(words[0]) if words else 0, _unit(words[2:]), len(words) > 1
    last, data = integer(words[1]) if has_end else -1, keys.string(call.arguments[1])
    if data is None:
        return -1 if bit else 0
    start, stop = _bit_range(data, first, last, unit)
    matches = _read(data, start, stop) ^ (0 if bit else (1 << (stop - start)) - 1)
    if matches:
        return stop - matches.bit_length()
    return -1 if bit or has_end or start == stop else stop


@_command("bitop", -4, "write denyoom", (2, -1, 1), summary="Stores the AND, OR, XOR or NOT of strings.")
def bitop(call: Call, keys: Keys) -> int:
    _, word, destination, *names = call.arguments
    operation = word.upper()
    if operation != b"NOT" and operation not in _OPERATORS:
        raise Fault(SYNTAX)
    if operation == b"NOT" and len(names) > 1:
        raise Fault("ERR BITOP NOT must be called with a single source key.")
    sources = [keys.string(name) or b"" for name in names]
    size = max(map(len, sources))
    if operation == b"NOT":
        operation, sources = b"XOR", [*sources, b"\xff" * size]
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

    def run(self, data: bytearray) -> int | None:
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
                raise Fault("ERR Invalid OVERFLOW type specified")
        elif words.accept(b"GET", 2) or words.accept(b"SET", 3) or words.accept(b"INCRBY", 3):
            kind, place = words.take(), words.take()
            if kind not in _FIELD_TYPES:
                raise Fault(
                    "ERR Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported but i64 is."
                )
            width = int(kind[1:])
            start = _offset(place[1:], width) if place.startswith(b"#") else _offset(place)
            number = 0 if action == b"GET" else integer(words.take())
            yield _FieldStep(action, kind.startswith(b"i"), start, start + width, number, overflow)
        else:
            raise Fault(SYNTAX)


@_command("bitfield", -2, "write denyoom", ONE_KEY, summary="Reads, sets and increments integers within a string.")
@_command("bitfield_ro", -2, "readonly fast", ONE_KEY, summary="Reads integers within a string.")
def bitfield(call: Call, keys: Keys) -> object:
    key, steps = call.arguments[1], list(_field_steps(Words(call.arguments[2:])))
    written_bits = max((step.stop for step in steps if step.action != b"GET"), default=0)
    if written_bits and not call.command.is_write:
        raise Fault("ERR BITFIELD_RO only supports the GET subcommand")
    data = _grown(keys, key, written_bits)
    replies = [step.run(data) for step in steps]
    # As in Redis, a write that OVERFLOW FAIL refuses still grows the string, but publishes no event.
    has_event = any(step.action != b"GET" and reply is not None for step, reply in zip(steps, replies, strict=True))
    _save_if_changed(keys, key, data, has_event=has_event)
    return replies
