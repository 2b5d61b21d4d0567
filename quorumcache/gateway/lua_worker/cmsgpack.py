"""The `cmsgpack` library for scripts: MessagePack with the same choice of formats as in Redis."""

import math
import struct
from typing import Any, Final

import msgpack

from quorumcache.gateway.lua_worker.values import Function, ScriptError, TransferBudget, number_of, pairs_of, string_of

#: As in Redis, a table that is nested deeper is packed as nil. This also ends a table that contains itself.
_PACKED_DEPTH_MAX: Final = 16
_SINGLE_MAX: Final = 3.4028234663852886e38


def _pack(*values: Any) -> list[Any]:
    if not values:
        raise ScriptError("MessagePack pack needs input.")
    packer = msgpack.Packer(unicode_errors="surrogateescape")
    budget = TransferBudget()

    def packed(value: Any, depth: int) -> Any:
        if type(value) is bytes:
            return packer.pack(value.decode("utf-8", "surrogateescape"))
        if type(value) is float and _fits_single(value):
            return msgpack.packb(value, use_single_float=True)
        if type(value) in (bool, int, float):
            return packer.pack(value)
        pairs = pairs_of(value, budget) if depth < _PACKED_DEPTH_MAX else None
        if pairs is None:
            return packer.pack(None)
        if all(type(key) is int and 0 < key <= len(pairs) for key, _ in pairs):
            head = packer.pack_array_header(len(pairs))
            items = [item for _, item in sorted(pairs)]
        else:
            head = packer.pack_map_header(len(pairs))
            items = [each for pair in pairs for each in pair]
        return head + b"".join([packed(item, depth + 1) for item in items])

    return [b"".join([packed(value, 0) for value in values])]


def _fits_single(number: float) -> bool:
    """Return whether a float of 32 bits holds `number` exactly."""
    return math.isinf(number) or (
        abs(number) <= _SINGLE_MAX and struct.unpack("f", struct.pack("f", number)) == (number,)
    )


def _unpack_limit(text: Any = None, limit: Any = None, offset: Any = 0, *_: Any) -> list[Any]:
    """Return the next offset, or -1 at the end of `text`, and then up to `limit` values from `offset` on."""
    data = string_of(text)
    count = number_of(limit)
    start = number_of(offset)
    if not (0 <= start <= len(data) and count >= 0):
        raise ScriptError(f"Invalid request to unpack with offset of {start:g} and limit of {count:g}.")
    data = data[int(start) :]
    unpacker = msgpack.Unpacker(raw=True, strict_map_key=False, max_buffer_size=len(data) + 16)
    unpacker.feed(data)
    values: list[Any] = []
    try:
        while len(values) < count and unpacker.tell() < len(data):
            values.append(unpacker.unpack())
    except msgpack.OutOfData:
        raise ScriptError("Missing bytes in input.") from None
    except ValueError, TypeError:
        raise ScriptError("Bad data format in input.") from None
    return [-1 if unpacker.tell() == len(data) else start + unpacker.tell(), *values]


CMSGPACK_FUNCTIONS: Final[dict[bytes, Function]] = {
    b"pack": _pack,
    b"unpack": lambda text=None, *_: _unpack_limit(text, math.inf)[1:],
    b"unpack_one": lambda text=None, offset=0, *_: _unpack_limit(text, 1, offset),
    b"unpack_limit": _unpack_limit,
}
