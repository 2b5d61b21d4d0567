"""Encodes replies in Redis's protocol, RESP2 or RESP3.

| Python type | reply |
|---|---|
| bytes | bulk string |
| str | status |
| int, float, bool, None | the same in RESP3; in RESP2 integers, bulk strings and nulls |
| list, tuple | array |
| dict | map |
| set, frozenset | set |
| `NULL_ARRAY` | null; in RESP2 the null array |
| `Pairs` | array of pairs; in RESP2 one flat array |
| `Rows` | map; in RESP2 an array of pairs |
| `MapReply`, `SetReply` | map and set, whose keys may be any reply |
| `BigNumber`, `Verbatim` | the same in RESP3; in RESP2 bulk strings |
| `Push` | push message, for subscribers |
| `Several` | several replies to one request |
| `ErrorReply` | error |
"""

from itertools import groupby
from typing import Any, Final, NamedTuple

from quorumcache.gateway.redis.protocol.numbers import double_text
from quorumcache.redis_store.errors import ErrorReply


class Push(list[Any]):
    """A message for a subscriber."""


class Several(list[Any]):
    """The replies to a request that has more than one."""


class Pairs(list[tuple[Any, Any]]):
    """Members with their scores, or fields with their values."""


class Rows(list[tuple[Any, Any]]):
    """Streams with their entries."""


class MapReply(list[Any]):
    """The keys and values of a map, in turn."""


class SetReply(list[Any]):
    """The members of a set."""


class BigNumber(bytes):
    """The digits of a number of any size. They must not contain a line break."""


class Verbatim(NamedTuple):
    """A text with its format, which has three bytes, such as `txt`."""

    form: bytes
    text: bytes


NULL_ARRAY: Final = object()
OK: Final = "OK"
#: Values of at least this size are not copied into one piece with their header.
_LARGE_BYTES: Final = 16 << 10
_JOINED_BYTES_MAX: Final = 1 << 20
_SMALL: Final = [b":%d\r\n" % number for number in range(256)]


def encode(out: list[bytes], value: Any, resp3: bool) -> None:
    """Append the bytes of a reply to `out`."""
    kind = type(value)
    if kind is bytes:
        if len(value) < _LARGE_BYTES:
            out.append(b"$%d\r\n%b\r\n" % (len(value), value))
        else:
            out += (b"$%d\r\n" % len(value), value, b"\r\n")
    elif kind is str:
        out.append(b"+OK\r\n" if value == "OK" else b"+%b\r\n" % _line(value))
    elif value is None:
        out.append(b"_\r\n" if resp3 else b"$-1\r\n")
    elif kind is int:
        out.append(_SMALL[value] if 0 <= value < 256 else b":%d\r\n" % value)
    elif kind is list or kind is tuple:
        out.append(b"*%d\r\n" % len(value))
        for item in value:
            encode(out, item, resp3)
    elif kind is dict:
        out.append(b"%%%d\r\n" % len(value) if resp3 else b"*%d\r\n" % (2 * len(value)))
        for key, item in value.items():
            encode(out, key, resp3)
            encode(out, item, resp3)
    elif kind is set or kind is frozenset:
        out.append(b"~%d\r\n" % len(value) if resp3 else b"*%d\r\n" % len(value))
        for item in sorted(value):
            encode(out, item, resp3)
    elif isinstance(value, ErrorReply):
        out.append(b"-%b\r\n" % _line(str(value.as_reply())))
    elif kind is Several:
        for item in value:
            encode(out, item, resp3)
    elif kind is Push:
        out.append(b">%d\r\n" % len(value) if resp3 else b"*%d\r\n" % len(value))
        for item in value:
            encode(out, item, resp3)
    elif kind is bool:
        out.append((b"#t\r\n" if value else b"#f\r\n") if resp3 else b":%d\r\n" % value)
    elif value is NULL_ARRAY:
        out.append(b"_\r\n" if resp3 else b"*-1\r\n")
    elif kind is Pairs:
        encode(out, list(value) if resp3 else [item for pair in value for item in pair], resp3)
    elif kind is Rows:
        encode(out, dict(value) if resp3 else list(value), resp3)
    elif kind in (MapReply, SetReply, BigNumber, Verbatim):
        _encode_result(out, value, resp3)
    else:
        assert kind is float, f"no reply is a {kind.__name__}"
        text = double_text(value)
        out.append(b",%b\r\n" % text if resp3 else b"$%d\r\n%b\r\n" % (len(text), text))


def _encode_result(out: list[bytes], value: MapReply | SetReply | BigNumber | Verbatim, resp3: bool) -> None:
    """Append a reply of a type that only scripts return."""
    if isinstance(value, BigNumber):
        out.append(b"(%b\r\n" % value if resp3 else b"$%d\r\n%b\r\n" % (len(value), value))
    elif isinstance(value, Verbatim):
        head = b"=%d\r\n%b:" % (len(value.text) + 4, value.form) if resp3 else b"$%d\r\n" % len(value.text)
        out += (head, value.text, b"\r\n")
    else:
        head = b"%%%d\r\n" % (len(value) // 2) if isinstance(value, MapReply) else b"~%d\r\n" % len(value)
        out.append(head if resp3 else b"*%d\r\n" % len(value))
        for item in value:
            encode(out, item, resp3)


def joined(out: list[bytes]) -> list[bytes]:
    """Return the same bytes in few pieces. Large values are not copied, so that many replies can share one value."""
    if len(out) == 1:
        return out
    if sum(map(len, out)) <= _JOINED_BYTES_MAX:
        return [b"".join(out)]
    pieces: list[bytes] = []
    for is_large, some in groupby(out, lambda piece: len(piece) >= _LARGE_BYTES):
        run = list(some)
        pieces += run if is_large else [b"".join(run)]
    return pieces


def _line(text: str) -> bytes:
    """Return the text as one line."""
    return text.replace("\r", " ").replace("\n", " ").encode("utf-8", "backslashreplace")
