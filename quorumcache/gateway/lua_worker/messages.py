"""The messages between a gateway and its Lua worker. Each is MessagePack, after its length in four bytes.

The gateway sends `Compile` or `Run`. The worker sends any number of `Command`, and then `Done` or `Failed`. The gateway
answers each `Command` with `Reply`, or with `Stop`, which ends the run without a further message.

If a script ignores the reply to a command, the worker *defers* the command: it goes with the worker's next message.
"""

from collections.abc import Callable
from typing import Any, Final

import msgspec

#: The limit of a message from the worker. It leaves room for the largest result (values.py) and its headers.
MESSAGE_BYTES_MAX: Final = 96 << 20
_READ_BYTES: Final = 64 << 10


class _Message(msgspec.Struct, array_like=True, tag=True, gc=False):
    pass


class Compile(_Message):
    """Asks whether a script is valid Lua."""

    source: bytes


class Run(_Message):
    """Starts a script. `redis_version` is the version that the script sees."""

    source: bytes
    keys: list[bytes]
    argv: list[bytes]
    redis_version: str
    #: None for a script. For a library, the function to call, or no bytes for a description of all its functions.
    function: bytes | None = None


class _Report(_Message, kw_only=True):
    #: The commands that the gateway has to run first, each with its line. If one fails, the script fails in that line.
    deferred: list[tuple[list[bytes], int]] = []


class Command(_Report):
    """A script calls `redis.call` or `redis.pcall`, and wants the reply in RESP3 or in RESP2."""

    words: list[bytes]
    resp3: bool


class Reply(_Message):
    """The reply to a command, as the script sees it. Lists and dicts become tables."""

    value: Any


class Stop(_Message):
    """Ends a script instead of a reply. The script cannot catch this."""


class Done(_Report):
    """A script's result, in the form of `values.result_of`."""

    value: Any


class Failed(_Report):
    """An error reply. `line` is None if no line of the script has caused the error."""

    text: str
    line: int | None = None


_encode: Final = msgspec.msgpack.Encoder().encode
decode_order: Final = msgspec.msgpack.Decoder(Compile | Run | Reply | Stop).decode
decode_report: Final = msgspec.msgpack.Decoder(Command | Done | Failed).decode


def framed(message: _Message) -> bytes:
    """Return the bytes of a message, with their length."""
    body = _encode(message)
    return len(body).to_bytes(4) + body


class ScriptFrames:
    """Splits a stream into messages. `read(size)` returns the next bytes, or none at the stream's end."""

    def __init__(self, read: Callable[[int], bytes], bytes_max: int = 1 << 32) -> None:
        self._read = read
        self._bytes_max = bytes_max
        self._buffer = bytearray()

    def take(self) -> bytearray:
        """Return the next message. Raises EOFError, or ValueError if the message is too large."""
        buffer = self._buffer
        while len(buffer) < (end := 4 + int.from_bytes(buffer[:4])):
            if end > self._bytes_max:
                raise ValueError(f"a message of {end} bytes")
            if not (data := self._read(_READ_BYTES)):
                raise EOFError
            buffer += data
        body = buffer[4:end]
        del buffer[:end]
        return body
