"""The `struct` library for scripts: binary records, with the formats of Roberto Ierusalimschy's library."""

import ctypes
import math
import re
import struct
import sys
from collections.abc import Iterator
from typing import Any, Final, Literal, NamedTuple

from quorumcache.gateway.lua_worker.values import Function, ScriptError, number_of, string_of

_INTEGER_BYTES_MAX: Final = 32
_OPTION: Final = re.compile(r"[!iIc][0-9]{0,9}|[^ ]")
#: Letter -> its default size. Lower-case integers are signed. "c" is a string, and "x" is padding.
_FIELD_SIZES: Final = (
    dict.fromkeys("bBcx", 1) | dict.fromkeys("hH", 2) | dict.fromkeys("iIf", 4) | dict.fromkeys("lLTd", 8)
)


class _Field(NamedTuple):
    letter: str
    #: 0 if the size depends on the value.
    size: int
    order: Literal["little", "big"]
    alignment: int

    @property
    def float_format(self) -> str:
        return ("<" if self.order == "little" else ">") + self.letter


def _fields(layout: Any) -> Iterator[_Field]:
    text = string_of(layout).decode("latin-1")
    order = sys.byteorder
    alignment = 1
    for option in _OPTION.findall(text):
        letter = option[0]
        digits = option[1:]
        if letter in "<>":
            order = "little" if letter == "<" else "big"
        elif letter == "!":
            alignment = int(digits or 8)
            if alignment.bit_count() != 1:
                raise ScriptError(f"alignment {alignment} is not a power of 2")
        elif letter == "s":
            yield _Field(letter, 0, order, 1)
        elif letter in _FIELD_SIZES:
            size = int(digits or _FIELD_SIZES[letter])
            if letter != "c" and not 0 < size <= _INTEGER_BYTES_MAX:
                raise ScriptError(f"integral size {size} is not between 1 and {_INTEGER_BYTES_MAX}")
            yield _Field(letter, size, order, 1 if letter == "c" else min(size, alignment))
        else:
            raise ScriptError(f"invalid format option '{letter}'")


def _pack(layout: Any = None, *values: Any) -> list[Any]:
    out = bytearray()
    rest = iter(values)
    for field in _fields(layout):
        out += bytes(-len(out) % field.alignment)
        out += b"\0" if field.letter == "x" else _packed(field, next(rest, None))
    return [bytes(out)]


def _packed(field: _Field, value: Any) -> bytes:
    if field.letter in "cs":
        text = string_of(value)
        if len(text) < field.size:
            raise ScriptError("string too short")
        return text + b"\0" if field.letter == "s" else text[: field.size or None]
    number = number_of(value)
    if field.letter in "fd":
        return struct.pack(field.float_format, ctypes.c_float(number).value if field.letter == "f" else number)
    return (int(number) % (1 << 8 * field.size) if math.isfinite(number) else 0).to_bytes(field.size, field.order)


def _unpack(layout: Any = None, text: Any = None, start: Any = 1, *_: Any) -> list[Any]:
    """Return the values in `text` from position `start` on, and then the next position. Positions begin at 1."""
    data = string_of(text)
    if not 1 <= number_of(start) < math.inf:
        raise ScriptError("offset must be 1 or greater")
    at = int(number_of(start)) - 1
    values: list[Any] = []
    for field in _fields(layout):
        at += -at % field.alignment
        size = field.size
        if field.letter == "s":
            size = data.find(b"\0", at) + 1 - at
            if size <= 0:
                raise ScriptError("unfinished string in data")
        elif not size:
            if not values or type(values[-1]) is not int:
                raise ScriptError("format 'c0' needs a previous size")
            size = values.pop()
        if not 0 <= size <= len(data) - at:
            raise ScriptError("data string too short")
        if field.letter != "x":
            values.append(_unpacked(field, data[at : at + size]))
        at += size
    return [*values, at + 1]


def _unpacked(field: _Field, data: bytes) -> Any:
    if field.letter in "cs":
        return data[:-1] if field.letter == "s" else data
    if field.letter in "fd":
        return struct.unpack(field.float_format, data)[0]
    return int.from_bytes(data, field.order, signed=field.letter.islower())


def _size(layout: Any = None, *_: Any) -> list[Any]:
    size = 0
    for field in _fields(layout):
        if not field.size:
            raise ScriptError("options 'c0' - 's' have undefined sizes")
        size += -size % field.alignment + field.size
    return [size]


STRUCT_FUNCTIONS: Final[dict[bytes, Function]] = {b"pack": _pack, b"unpack": _unpack, b"size": _size}
