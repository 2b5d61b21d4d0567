"""The ids of stream entries as clients write them: milliseconds, a hyphen and a sequence number."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

from quorumcache.client.redis_data.errors import (
    Fault,
)
from quorumcache.client.redis_data.structures.stream import ID_MAX, ID_MIN
from quorumcache.gateway.redis.protocol.encoding import NULL_ARRAY

_INVALID: Final = "ERR Invalid stream ID specified as stream command argument"
_ID: Final = re.compile(rb"\+?([0-9]{1,60})(?:-\+?([0-9]{1,60}))?")
_PART_MAX: Final = (1 << 64) - 1
_END_IDS: Final = {b"-": ID_MIN, b"+": ID_MAX}


def id_text(id_: bytes) -> bytes:
    """Return an id for a reply."""
    return b"%d-%d" % (int.from_bytes(id_[:8]), int.from_bytes(id_[8:16]))


def entries_reply(entries: Iterable[tuple[bytes, list[bytes] | None]]) -> list[object]:
    """Return entries for a reply. A deleted entry has None for its fields."""
    return [[id_text(id_), NULL_ARRAY if fields is None else fields] for id_, fields in entries]


def is_id(word: bytes) -> bool:
    """Return whether `parse_id` accepts a word."""
    match = _ID.fullmatch(word)
    return match is not None and all(int(part) <= _PART_MAX for part in match.groups(b"0"))


def parse_id(word: bytes, sequence: int = 0, *, ends: bool = False) -> bytes:
    """Return the id in `word`. `sequence` is the default for its sequence number.

    With `ends`, the words "-" and "+" stand for the lowest and the highest id.
    """
    if ends and word in _END_IDS:
        return _END_IDS[word]
    if not is_id(word):
        raise Fault(_INVALID)
    milliseconds, _, given = word.partition(b"-")
    return int(milliseconds).to_bytes(8) + int(given or sequence).to_bytes(8)


def parse_new_id(word: bytes, now_ms: int) -> tuple[bytes, bytes]:
    """Return the lowest and highest id that XADD may choose for `word`.

    "5-*" allows any sequence number, and "*" allows any id from `now_ms` on.
    """
    if word == b"*":
        return parse_id(b"%d" % now_ms), ID_MAX
    if word.endswith(b"-*"):
        return parse_id(word[:-1] + b"0"), parse_id(word[:-2], _PART_MAX)
    return parse_id(word), parse_id(word)


def next_id(id_: bytes, step: int = 1) -> bytes:
    """Return the id after `id_`, or with a step of -1 the id before it. That id has to exist."""
    return (int.from_bytes(id_) + step).to_bytes(16)


def interval(start: bytes, end: bytes) -> tuple[bytes, bytes]:
    """Return the first and last id of a range. An id with the prefix "(" is excluded."""
    low = parse_id(start.removeprefix(b"("), ends=not start.startswith(b"("))
    if start.startswith(b"("):
        if low == ID_MAX:
            raise Fault("ERR invalid start ID for the interval")
        low = next_id(low)
    high = parse_id(end.removeprefix(b"("), _PART_MAX, ends=not end.startswith(b"("))
    if end.startswith(b"("):
        if high == ID_MIN:
            raise Fault("ERR invalid end ID for the interval")
        high = next_id(high, -1)
    return low, high
