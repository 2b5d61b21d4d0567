"""The stored form of keys in an exact namespace.

A string is stored as it is. Any other type has a *root* under its key: a `Head`, then a body of the type's own design.
A large value also has *pages*, and an *owner* record that names its key. These have hidden keys with the value's id.

Each change of a page also writes the root, with a higher revision. So a commit only has to compare roots.
"""

from __future__ import annotations

import struct
from typing import Final, NamedTuple

from quorumcache.gateway.redis.protocol.errors import Fault

#: The index of a type is its code in a root.
KINDS: Final = ("hash", "set", "list", "zset", "stream")
#: Strings that begin like this are escaped (client/values/envelope.py).
ROOT_MARK: Final = b"\xc1qr\x01"
PAGE_PREFIX: Final = b"\0\xffp"
OWNER_PREFIX: Final = b"\0\xffo"
ID_BYTES: Final = 12
NUMBER_BYTES: Final = 6
DAMAGED: Final = "ERR the stored value is damaged: delete the key"
_HEAD: Final = struct.Struct(f">4sB{ID_BYTES}sQIQ")
HEAD_BYTES: Final = _HEAD.size
_REVISION_BYTES: Final = 8


class Record(NamedTuple):
    """The content of one slot."""

    #: None if the slot is empty.
    data: bytes | None
    #: In cluster time; 0 for never.
    expires_at_us: int = 0
    #: The header of the entry that was read. Empty for an empty slot, and for a record that is not committed yet.
    header: bytes = b""
    #: "hash" or "set" if the slot is empty, but the key exists in a namespace of type map or set.
    outside: str = ""


ABSENT: Final = Record(None)


class Head(NamedTuple):
    """The part of a root that all types have. `id` is empty until the value gets its first page."""

    kind: str
    id: bytes = b""
    revision: int = 0
    pages_count: int = 0
    pages_bytes: int = 0


def pack_root(head: Head, body: bytes) -> bytes:
    """Return the stored form of a root."""
    return _HEAD.pack(ROOT_MARK, KINDS.index(head.kind), *head[1:]) + body


def head_of(data: bytes | None) -> Head | None:
    """Return the head of a root, or None if `data` is no root."""
    if data is None or data[:4] != ROOT_MARK or len(data) < HEAD_BYTES or data[4] >= len(KINDS):
        return None
    _, code, value_id, *counts = _HEAD.unpack_from(data)
    return Head(KINDS[code], value_id if any(value_id) else b"", *counts)


def page_key(value_id: bytes, number: int) -> bytes:
    """Return the stored key of a page. Raises Fault for a number that no page can have."""
    if not 0 < number < 1 << 8 * NUMBER_BYTES:
        raise Fault(DAMAGED)
    return PAGE_PREFIX + value_id + number.to_bytes(NUMBER_BYTES)


def pack_page(revision: int, content: bytes) -> bytes:
    """Return the stored form of a page that is written with this revision of its root."""
    return revision.to_bytes(_REVISION_BYTES) + content


def unpack_page(data: bytes) -> tuple[int, bytes]:
    """Return the revision and the content of a stored page."""
    return int.from_bytes(data[:_REVISION_BYTES]), data[_REVISION_BYTES:]
