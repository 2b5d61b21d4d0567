"""Finds the lines of a script whose calls are statements, so that their results are unused.

A `redis.call` in such a line need not wait for the gateway. That saves a queue's scripts half of their round trips.
The format of the bytecode is in ldump.c and lopcodes.h of Lua 5.1.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from io import BytesIO
from typing import Final

_CHUNK_HEADER_BYTES: Final = 12
_CALL: Final = 28
#: Instructions that call a function and always use its results: a tail call, and the step of a `for ... in`.
_OTHER_CALLS: Final = (29, 33)
#: The type of a constant -> its size: nil, boolean and number. The only other type is string.
_CONSTANT_BYTES: Final = {0: 0, 1: 1, 3: 8}


def lines_with_unused_results(bytecode: bytes) -> bytes:
    """Return a byte for each line, from line 1 on. It is 1 if the line has calls, and uses the results of none."""
    unused, used = set(), set()
    for instruction, line in _instructions(BytesIO(bytecode[_CHUNK_HEADER_BYTES:])):
        operation, results = instruction & 63, (instruction >> 14 & 511) - 1
        if operation == _CALL and results == 0:
            unused.add(line)
        elif operation == _CALL or operation in _OTHER_CALLS:
            used.add(line)
    unused -= used
    return bytes(line in unused for line in range(1, max(unused, default=0) + 1))


def _instructions(stream: BytesIO) -> Iterator[tuple[int, int]]:
    """Read one function. Yield its instructions and those of its inner functions, each with its line."""

    def numbers(form: str) -> tuple[int, ...]:
        return struct.unpack(form, stream.read(struct.calcsize(form)))

    def count() -> int:
        return numbers("i")[0]

    def skip_string() -> None:
        stream.read(numbers("N")[0])

    skip_string()  # The chunk's name.
    numbers("ii4B")
    code = numbers(f"{count()}I")
    for _ in range(count()):
        if (size := _CONSTANT_BYTES.get(stream.read(1)[0])) is None:
            skip_string()
        else:
            stream.read(size)
    for _ in range(count()):
        yield from _instructions(stream)
    yield from zip(code, numbers(f"{count()}i"), strict=True)
    for _ in range(count()):  # The names of local variables.
        skip_string()
        numbers("ii")
    for _ in range(count()):  # The names of upvalues.
        skip_string()
