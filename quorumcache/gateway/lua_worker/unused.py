"""Finds the calls of a script that are statements, so that their results are unused.

Such a `redis.call` need not wait for the gateway. That saves a queue's scripts half of their round trips.
The format of the bytecode is in ldump.c and lopcodes.h of Lua 5.1.
"""

import struct
from collections.abc import Iterator
from io import BytesIO
from typing import Final, NamedTuple

_CHUNK_HEADER_BYTES: Final = 12
_GETGLOBAL: Final = 5
_GETTABLE: Final = 6
_CALL: Final = 28
#: Smaller operands of `GETTABLE` are registers.
_FIRST_CONSTANT: Final = 256
#: Instructions that call a function and always use its results: a tail call, and the step of a `for ... in`.
_OTHER_CALLS: Final = (29, 33)
#: The type of a constant -> its size: nil, boolean and number. The only other type is string.
_CONSTANT_BYTES: Final = {0: 0, 1: 1, 3: 8}


class _Function(NamedTuple):
    code: tuple[int, ...]
    #: The strings among the constants, by their operands in `GETGLOBAL`.
    strings: dict[int, bytes]
    lines: tuple[int, ...]
    #: The position of `lines` in the bytecode.
    lines_at: int


def lines_with_unused_results(bytecode: bytes) -> bytes:
    """Return a byte for each line, from line 1 on. It is 1 if the line has calls, and uses the results of none."""
    unused = set()
    used = set()
    for function in _functions_in(bytecode):
        for instruction, line in zip(function.code, function.lines, strict=True):
            if _is_statement(instruction):
                unused.add(line)
            elif instruction & 63 in (_CALL, *_OTHER_CALLS):
                used.add(line)
    unused -= used
    return bytes(line in unused for line in range(1, max(unused, default=0) + 1))


def with_marked_statements(bytecode: bytes) -> bytes:
    """Return the bytecode with `-1 - line` as the line of each statement `redis.call(...)`.

    Such a statement can be deferred even if its line has other calls. Other statements keep their lines, because Lua
    puts them into error messages.
    """
    marked = bytearray(bytecode)
    for function in _functions_in(bytecode):
        holds: dict[int, bytes | None] = {}  # Register -> the name that was last loaded into it.
        for at, instruction in enumerate(function.code):
            operation = instruction & 63
            register = instruction >> 6 & 255
            name = holds.pop(register, None)
            if operation == _GETGLOBAL and function.strings.get(instruction >> 14) in (b"redis", b"server"):
                holds[register] = b"redis"
            elif operation == _GETTABLE and name == b"redis" and instruction >> 23 == register:
                holds[register] = function.strings.get((instruction >> 14 & 511) - _FIRST_CONSTANT)
            elif name == b"call" and _is_statement(instruction):
                struct.pack_into("i", marked, function.lines_at + 4 * at, -1 - function.lines[at])
    return bytes(marked)


def _is_statement(instruction: int) -> bool:
    return instruction & 63 == _CALL and instruction >> 14 & 511 == 1


def _functions_in(bytecode: bytes) -> Iterator[_Function]:
    stream = BytesIO(bytecode)
    stream.seek(_CHUNK_HEADER_BYTES)
    return _read_function(stream)


def _read_function(stream: BytesIO) -> Iterator[_Function]:
    """Read one function. Yield its inner functions, and then itself."""

    def numbers(form: str) -> tuple[int, ...]:
        return struct.unpack(form, stream.read(struct.calcsize(form)))

    def count() -> int:
        return numbers("i")[0]

    def string() -> bytes:
        return stream.read(numbers("N")[0])[:-1]

    string()  # The chunk's name.
    numbers("ii4B")
    code = numbers(f"{count()}I")
    strings = {}
    for number in range(count()):
        if (size := _CONSTANT_BYTES.get(stream.read(1)[0])) is None:
            strings[number] = string()
        else:
            stream.read(size)
    for _ in range(count()):
        yield from _read_function(stream)
    lines_count = count()
    lines_at = stream.tell()
    yield _Function(code, strings, numbers(f"{lines_count}i"), lines_at)
    for _ in range(count()):  # The names of local variables.
        string()
        numbers("ii")
    for _ in range(count()):  # The names of upvalues.
        string()
