"""Damages messages of any type at random, in ways that the codec still accepts.

A new message type needs no code here. The damage reaches the checks behind the codec, which planned lies often miss.
"""

import random
from collections.abc import Iterator
from typing import Any, Final, cast

import msgspec

from quorumcache.core import messages as m
from quorumcache.wire import codec

_GARBLE_TRIES: Final = 4
_EARLIER_MAX: Final = 8
#: A message is an array. Its first two items, the type and the id, stay as they are.
_KEPT_ITEMS: Final = 2
_Path = tuple[int, ...]


class Garbler:
    """Changes one part of a message. The part may also come from an earlier message of the same type."""

    def __init__(self, draw: random.Random) -> None:
        self._draw = draw
        self._earlier: dict[type, list[bytes]] = {}

    def garbled[M: m.Request | m.Reply](self, message: M) -> M:
        """Return a damaged copy of `message`, or `message` itself if the codec refused each attempt."""
        encoded = codec.encode(message)
        draw = self._draw
        earlier = self._earlier.setdefault(type(message), [])
        earlier.append(encoded)
        del earlier[:-_EARLIER_MAX]
        decode = codec.decode_requests if isinstance(message, m.Request) else codec.decode_replies
        for _ in range(_GARBLE_TRIES):
            tree = msgspec.msgpack.decode(encoded)
            *above, last = path = draw.choice([each for each in _paths(tree) if each[0] >= _KEPT_ITEMS])
            other = msgspec.msgpack.decode(draw.choice(earlier))
            parent = _at(tree, tuple(above))
            is_spliced = draw.random() < 0.3 and path in _paths(other)
            parent[last] = _at(other, path) if is_spliced else self._damaged(parent[last])
            try:
                return cast(M, decode(codec.join([msgspec.msgpack.encode(tree)]))[0])
            except codec.Unreadable:
                continue
        return message

    def _damaged(self, part: Any) -> Any:
        draw = self._draw
        if isinstance(part, bool):
            return not part
        if isinstance(part, int):
            return draw.choice((0, max(0, part - 1), part + 1, draw.randrange(12), 1023, (1 << 62) - 1))
        if isinstance(part, list):
            return draw.choice(([], part[1:], part[:-1], part[::-1], part + part[-1:], None))
        return damaged_bytes(draw, part) if isinstance(part, bytes) else part


def damaged_bytes(draw: random.Random, data: bytes) -> bytes:
    """Return `data` with one flipped bit, shorter, longer, empty, or all zeros."""
    at = draw.randrange(len(data) or 1)
    flipped = data[:at] + bytes([(data or b"\0")[at] ^ 1 << draw.randrange(8)]) + data[at + 1 :]
    return draw.choice((flipped, flipped, flipped, data[:at], data + b"\0", b"", bytes(len(data))))


def _paths(tree: list[Any], above: _Path = ()) -> Iterator[_Path]:
    for number, part in enumerate(tree):
        yield (*above, number)
        if isinstance(part, list):
            yield from _paths(part, (*above, number))


def _at(tree: Any, path: _Path) -> Any:
    for number in path:
        tree = tree[number]
    return tree
