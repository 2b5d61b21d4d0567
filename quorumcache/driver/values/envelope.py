"""The envelope: a few bytes before a loader's value. They say how long the loader took, and when the value expires.

Only the serializer "bytes" can produce data that looks like an envelope. Such data is escaped with an empty envelope.
"""

from __future__ import annotations

import math
import struct
from typing import Final, NamedTuple

from quorumcache.errors import InvalidValue

#: The start of an envelope. No UTF-8, JSON, msgpack or pickle begins with 0xC1.
MAGIC: Final = b"\xc1qc\x01"
#: The start of a Redis collection (redis_store/records.py). The next byte is its index in `ROOT_KINDS`.
ROOT_MARK: Final = b"\xc1qr\x01"
ROOT_KINDS: Final = ("hash", "set", "list", "zset", "stream")
#: A string in pages has the root of a list, whose body begins with this. A gateway that knows no such strings then
#: refuses to read or change the value, but keeps its pages.
LONG_STRING_MARK: Final = b"\xc1a string in pages"
_BODY_AT: Final = 49

# MAGIC, the kind of content, compute_us, fresh_until_us
_ENVELOPE: Final = struct.Struct(">4sBIQ")
#: The size of an envelope.
BYTES: Final = _ENVELOPE.size
_PLAIN, _COMPUTED, _NONE = 0, 1, 2
_COMPUTE_US_MAX: Final = (1 << 32) - 1
#: Stands for a delete that waits in a write-behind queue: the value None, expired long ago. Readers see a miss.
DELETED: Final = _ENVELOPE.pack(MAGIC, _NONE, 0, 1)


class Envelope(NamedTuple):
    """A parsed envelope.

    `data` is the serialized value, or None for the value None. `compute_us` is how long the loader took.
    `fresh_until_us` is in cluster time, and 0 means for ever.
    """

    data: bytes | None
    compute_us: int
    fresh_until_us: int


class Stale:
    """Stands for an expired value that is kept only in case its loader fails."""


STALE_VALUE: Final = Stale()


def wrap(data: bytes | None, compute_us: int, fresh_until_us: int) -> bytes:
    """Return `data` in an envelope. None stands for the value None."""
    kind = _NONE if data is None else _COMPUTED
    return _ENVELOPE.pack(MAGIC, kind, min(max(compute_us, 0), _COMPUTE_US_MAX), fresh_until_us) + (data or b"")


def escape(data: bytes) -> bytes:
    """Return `data` for storing. Put it in an empty envelope if its first two bytes are those of `MAGIC`.

    Otherwise a reader could mistake the data for an envelope, or for a Redis collection (`ROOT_MARK`).
    """
    return _ENVELOPE.pack(MAGIC, _PLAIN, 0, 0) + data if data[:2] == MAGIC[:2] else data


def parse(data: bytes) -> Envelope:
    """Return the content of stored bytes. Bytes without an envelope are their own content."""
    if data[:4] == MAGIC and len(data) >= _ENVELOPE.size:
        _, kind, compute_us, fresh_until_us = _ENVELOPE.unpack_from(data)
        if kind in (_PLAIN, _COMPUTED):
            return Envelope(data[_ENVELOPE.size :], compute_us, fresh_until_us)
        if kind == _NONE:
            return Envelope(None, compute_us, fresh_until_us)
    return Envelope(data, 0, 0)


def is_long_string(data: bytes) -> bool:
    """Return whether stored bytes are the root of a string in pages."""
    return data[:4] == ROOT_MARK and data.startswith(LONG_STRING_MARK, _BODY_AT)


def parse_value(data: bytes) -> Envelope:
    """Do the same as `parse` for a caller that needs the value. Raises InvalidValue if the value is in pages."""
    if is_long_string(data):
        raise InvalidValue("a value above 1 MiB is stored in pages, and has no proof: read it with a plain get")
    return parse(data)


def touched(data: bytes, fresh_until_us: int) -> bytes:
    """Return `data` with `fresh_until_us` in its envelope. Data whose envelope has no such time stays unchanged."""
    envelope = parse(data)
    if data[:4] != MAGIC or not envelope.fresh_until_us:
        return data
    return wrap(envelope.data, envelope.compute_us, fresh_until_us)


def is_due(now_us: int, fresh_until_us: int, compute_us: int, eagerness: float, chance: float) -> bool:
    """Return whether to reload a value before it expires, so that its readers do not all load it at the same moment.

    This is more likely if the loader is slow and the expiry is near. `chance` is uniform in [0, 1). An `eagerness` of 1
    is the optimum. Source: XFetch in Vattani, Chierichetti, Lowenstein, "Optimal Probabilistic Cache Stampede
    Prevention", VLDB 2015.
    """
    if not fresh_until_us:
        return False
    return -compute_us * eagerness * math.log(1.0 - chance) >= fresh_until_us - now_us
