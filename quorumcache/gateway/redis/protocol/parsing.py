"""Parses requests: arrays of bulk strings, or lines as people type them.

hiredis's parser is made for replies of a server that it trusts. It accepts any type of message but no lines, and
allocates a list as long as a header claims. This parser limits everything (docs/internals/decisions/0020).
"""

import re
from collections.abc import Callable
from functools import cache
from typing import Final

ARGUMENTS_MAX: Final = 131_072
#: The size limit of one argument. An item of a collection has at most 1 MiB, so a longer one would be refused anyway.
ARGUMENT_BYTES_MAX: Final = 2 << 20
COMMAND_BYTES_MAX: Final = 16 << 20
#: The commands that can store a string have higher limits.
STRING_ARGUMENT_BYTES_MAX: Final = 64 << 20
_STRING_COMMAND_BYTES_MAX: Final = 80 << 20
_STRING_COMMANDS: Final = frozenset(
    b"set setex psetex setnx getset mset msetnx append setrange eval evalsha fcall".split()
)
#: If a request announces a larger count or length (`*N` or `$N`), the connection ends, as in Redis. A request that only
#: exceeds the other limits gets an error reply.
DECLARED_MAX: Final = 512 << 20
LINE_BYTES_MAX: Final = 64 << 10
_HEADER_BYTES_MAX: Final = 32
#: The approximate memory for an argument beside its bytes.
_ARGUMENT_BYTES: Final = 64

#: The headers of small requests, with their numbers.
_SMALL_COUNTS: Final = {b"*%d" % count: count for count in range(1, 65)}
_SMALL_LENGTHS: Final = {b"$%d" % length: length for length in range(2048)}
_LENGTH_HEADERS: Final = list(_SMALL_LENGTHS)

#: The first words of HTTP requests. A web page could send one to this machine, with Redis commands in its body.
_HTTP: Final = (b"post", b"host:")
_ESCAPES: Final = {ord("n"): 10, ord("r"): 13, ord("t"): 9, ord("b"): 8, ord("a"): 7}


class ProtocolViolation(Exception):
    """Bytes that are not a valid request. The connection has to end, and its client gets the text."""


class Oversized(list[bytes]):
    """Stands for a request that was too large to keep. It names no command, and `reason` is its error reply."""

    def __init__(self, reason: str) -> None:
        super().__init__([b""])
        self.reason = reason


class RequestParser:
    """The requests of one connection. Call `feed` with bytes, then `next` until it returns None."""

    __slots__ = (
        "_arguments",
        "_at",
        "_chunks",
        "_data",
        "_left",
        "_needed",
        "_refusal",
        "_size",
        "_skipping",
        "_waiting",
        "is_empty",
    )

    def __init__(self) -> None:
        self.clear()

    def clear(self) -> None:
        """Drop all bytes that were received."""
        #: True if `next` has used up all bytes, and ended between two requests.
        self.is_empty = True
        self._data = b""
        self._at = 0
        #: Later bytes. They are joined only when there are enough of them to parse something.
        self._chunks: list[bytes] = []
        self._waiting = 0
        self._needed = 0
        #: The incomplete request: its arguments, how many are missing, and the memory that it takes.
        self._arguments: list[bytes] = []
        self._left = 0
        self._size = 0
        #: Why the incomplete request is too large, and how many bytes of its present argument remain to be dropped.
        self._refusal = ""
        self._skipping = 0

    @property
    def held_bytes(self) -> int:
        """The memory of requests that are incomplete or that `next` has not returned yet."""
        return len(self._data) - self._at + self._waiting + self._size

    def feed(self, data: bytes) -> None:
        """Add bytes that were received."""
        self._chunks.append(data)
        self._waiting += len(data)
        self.is_empty = False

    def next(self) -> list[bytes] | None:
        """Return the next request's arguments, at least one, or None if bytes are missing. Raises ProtocolViolation."""
        if self._chunks:
            self._join()
        while True:
            if not self._left:
                if self._at >= len(self._data):
                    self._data = b""
                    self._at = 0
                    self._needed = 1
                    self.is_empty = not self._chunks
                    return None
                if small := self._small():
                    return small
                if self._data[self._at] != 0x2A:
                    line = self._line()
                    if line is None:
                        return None
                    if line:
                        return line
                    continue
                count = self._number("invalid multibulk length")
                if count is None:
                    return None
                if count > DECLARED_MAX:
                    raise ProtocolViolation("Protocol error: invalid multibulk length")
                if count <= 0:
                    continue
                self._left = count
                if count > ARGUMENTS_MAX:
                    self._refusal = f"ERR a command has at most {ARGUMENTS_MAX} arguments here: split it"
            if not self._fill():
                return None
            arguments = self._arguments
            self._arguments = []
            self._size = 0
            if self._refusal:
                arguments = Oversized(self._refusal)
                self._refusal = ""
            return arguments

    def next_gets(self, count_max: int) -> list[bytes]:
        """Return the keys of the next `count_max` requests, or of all that are left, if these are small GETs.

        Otherwise return none, and leave all requests to `next`.
        """
        if self._chunks:
            self._join()
        data = self._data
        if self._left or (run := _gets(count_max)(data, self._at)) is None:
            return []
        lines = run[0].split(b"\r\n")
        keys = lines[4::5]
        # The pattern takes each key to end at a line break. That is true only if the announced lengths agree.
        if [_LENGTH_HEADERS[len(key)] for key in keys] != lines[3::5]:
            return []
        if run.end() == len(data):
            self._data = b""
            self._at = 0
            self._needed = 1
            self.is_empty = not self._chunks
        elif len(keys) == count_max:
            self._at = run.end()
        else:
            return []
        return keys

    def _join(self) -> None:
        """Append the later bytes, if there are enough of them to parse something."""
        if len(self._data) - self._at + self._waiting >= self._needed:
            rest = self._data[self._at :]
            self._data = b"".join((rest, *self._chunks)) if rest or len(self._chunks) > 1 else self._chunks[0]
            self._at = 0
            self._waiting = 0
            self._chunks.clear()

    def _small(self) -> list[bytes] | None:
        """Return the next request if it is complete, valid and small, as most are. Otherwise change nothing."""
        data = self._data
        at = self._at
        end = data.find(b"\r\n", at, at + 8)
        count = _SMALL_COUNTS.get(data[at:end]) if end > 0 else None
        if count is None:
            return None
        arguments = []
        for _ in range(count):
            at = end + 2
            end = data.find(b"\r\n", at, at + 8)
            length = _SMALL_LENGTHS.get(data[at:end]) if end > 0 else None
            if length is None:
                return None
            at = end + 2
            end = at + length
            if data[end : end + 2] != b"\r\n":
                return None
            arguments.append(data[at:end])
        self._at = end + 2
        return arguments

    def _fill(self) -> bool:
        """Parse arguments until the request is complete. Return False if more bytes are needed."""
        arguments = self._arguments
        while self._left:
            if self._skipping:
                if not self._skip():
                    return False
                continue
            before = self._at
            if before < len(self._data) and self._data[before] != 0x24:
                raise ProtocolViolation(f"Protocol error: expected '$', got '{_shown(self._data[before])}'")
            length = self._number("invalid bulk length")
            if length is None:
                return False
            if not 0 <= length <= DECLARED_MAX:
                raise ProtocolViolation("Protocol error: invalid bulk length")
            if length > ARGUMENT_BYTES_MAX and (length > STRING_ARGUMENT_BYTES_MAX or not self._stores_string()):
                self._refusal = (
                    f"ERR a value of {length} bytes: strings have at most {STRING_ARGUMENT_BYTES_MAX >> 20} MiB here, "
                    "and other values at most 1 MiB. Split or compress it"
                )
            if self._refusal:
                self._skipping = length + 2
                continue
            start = self._at
            end = start + length
            data = self._data
            if end + 2 > len(data):
                self._at = before
                self._needed = end + 2 - before
                return False
            if data[end] != 13 or data[end + 1] != 10:
                raise ProtocolViolation("Protocol error: an argument is longer than its length says")
            arguments.append(data[start:end])
            self._at = end + 2
            self._left -= 1
            self._size += length + _ARGUMENT_BYTES
            if self._size > COMMAND_BYTES_MAX:
                most = _STRING_COMMAND_BYTES_MAX if self._stores_string() else COMMAND_BYTES_MAX
                if self._size > most:
                    self._refusal = f"ERR this command has at most {most >> 20} MiB here: split it"
        return True

    def _stores_string(self) -> bool:
        return bool(self._arguments) and self._arguments[0][:16].lower() in _STRING_COMMANDS

    def _skip(self) -> bool:
        """Drop the bytes of the present argument. Return False if more will come."""
        dropped = min(self._skipping, len(self._data) - self._at)
        self._at += dropped
        self._skipping -= dropped
        self._needed = 1
        self._left -= not self._skipping
        return not self._skipping

    def _number(self, problem: str) -> int | None:
        """Return the number in the present header, and move behind the header. Return None if bytes are missing."""
        data = self._data
        at = self._at
        end = data.find(b"\r\n", at, at + _HEADER_BYTES_MAX)
        if end < 0:
            if len(data) - at >= _HEADER_BYTES_MAX:
                raise ProtocolViolation(f"Protocol error: {problem}")
            self._needed = len(data) - at + 1
            return None
        digits = data[at + 1 : end]
        if not digits.isdigit() and not (digits[:1] == b"-" and digits[1:].isdigit()):
            raise ProtocolViolation(f"Protocol error: {problem}")
        self._at = end + 2
        return int(digits)

    def _line(self) -> list[bytes] | None:
        """Return the words of a typed line, an empty list for a blank line, or None if the line is incomplete."""
        data = self._data
        at = self._at
        end = data.find(b"\n", at, at + LINE_BYTES_MAX)
        if end < 0:
            if len(data) - at >= LINE_BYTES_MAX:
                raise ProtocolViolation("Protocol error: too big inline request")
            self._needed = len(data) - at + 1
            return None
        self._at = end + 1
        words = split_line(data[at:end].removesuffix(b"\r"))
        if words and words[0].lower() in _HTTP:
            raise ProtocolViolation("Protocol error: this is an HTTP request, but the gateway speaks Redis's protocol")
        return words


@cache
def _gets(count_max: int) -> Callable[[bytes, int], re.Match[bytes] | None]:
    """Return a function that matches 1 to `count_max` GETs of keys without line breaks."""
    one = rb"\*2\r\n\$3\r\n(?:GET|get)\r\n\$[0-9]{1,4}+\r\n[^\r]{1,1024}+\r\n"
    return re.compile(rb"(?:%b){1,%d}" % (one, count_max)).match


def split_line(line: bytes) -> list[bytes]:
    """Return the words of a line. Raises ProtocolViolation.

    A backslash starts an escape in "...". In '...', it escapes only a single quote.
    """
    words: list[bytes] = []
    at = 0
    end = len(line)
    while True:
        while at < end and line[at] in b" \t\r\n\v\f\0":
            at += 1
        if at >= end:
            return words
        word = bytearray()
        while at < end and line[at] not in b" \t\r\n\v\f\0":
            if line[at] in b"\"'":
                at = _quoted(line, at, word)
                if at < end and line[at] not in b" \t\r\n\v\f\0":
                    raise ProtocolViolation("Protocol error: unbalanced quotes in request")
                break
            word.append(line[at])
            at += 1
        words.append(bytes(word))


def _quoted(line: bytes, at: int, word: bytearray) -> int:
    """Append the quoted text at `at` to `word`, and return the index after it."""
    quote = line[at]
    at += 1
    while at < len(line):
        byte = line[at]
        at += 1
        if byte == quote:
            return at
        if byte == 0x5C and quote == 0x22 and at < len(line):
            following = line[at]
            at += 1
            pair = line[at : at + 2]
            if (
                following == ord("x")
                and len(pair) == 2
                and all(chr(digit) in "0123456789abcdefABCDEF" for digit in pair)
            ):
                word.append(int(pair, 16))
                at += 2
            else:
                word.append(_ESCAPES.get(following, following))
        elif byte == 0x5C and quote == 0x27 and line[at : at + 1] == b"'":
            word.append(quote)
            at += 1
        else:
            word.append(byte)
    raise ProtocolViolation("Protocol error: unbalanced quotes in request")


def _shown(byte: int) -> str:
    return chr(byte) if 32 <= byte < 127 else f"\\x{byte:02x}"
