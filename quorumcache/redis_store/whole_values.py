"""Reads a hash or set that version 0.1.0 stored as one value. Its first change converts it to a root.

The value has four bytes for the type, then a MessagePack array: the fields and values in turn, or the members.
"""

from typing import Final

import msgspec

from quorumcache.redis_store.errors import ErrorReply

HASH: Final = "hash"
SET: Final = "set"
_ITEMS_DECODER: Final = msgspec.msgpack.Decoder(list[bytes])


def unpack(kind: str, stored: bytes) -> dict[bytes, bytes]:
    """Return the fields and their values, or the members, each with an empty value.

    Raises ErrorReply if the bytes are invalid, because another client of the cluster wrote them.
    """
    try:
        words = _ITEMS_DECODER.decode(memoryview(stored)[4:])
    except msgspec.MsgspecError:
        raise ErrorReply(f"ERR the stored value is a damaged {kind}: delete the key") from None
    if kind == SET:
        return dict.fromkeys(words, b"")
    if len(words) % 2:
        raise ErrorReply("ERR the stored value is a damaged hash: delete the key")
    return dict(zip(words[::2], words[1::2], strict=True))
