"""Encodes and decodes messages: strict msgpack with limits (§13).

A payload is an array of messages. A message is an array that begins with the number of its type. Decoding refuses
unknown types, extra or missing fields, wrong types, and lengths above their limits.

`encode_whole` and `decode_whole` are for data in files, such as entries and proofs. They accept only the one canonical
encoding.
"""

from collections.abc import Sequence
from typing import Annotated, Any, Final

import msgspec

from quorumcache.core import messages as m

MESSAGES_PER_FRAME_MAX: Final = 256
#: The largest payload: enough for eight answers with values of 1 MiB and their certificates.
PAYLOAD_BYTES_MAX: Final = 12 << 20


def as_bytes(value: object) -> bytes:
    """Return the value of a subclass of bytes, such as a marked slot, which msgspec does not encode by itself."""
    if not isinstance(value, bytes):
        raise TypeError(f"objects of type {type(value).__name__} cannot be encoded")
    return bytes(value)


_encoder: Final = msgspec.msgpack.Encoder(enc_hook=as_bytes)
_requests: Final = msgspec.msgpack.Decoder(
    Annotated[list[m.AnyRequest], msgspec.Meta(max_length=MESSAGES_PER_FRAME_MAX)]
)
_replies: Final = msgspec.msgpack.Decoder(Annotated[list[m.AnyReply], msgspec.Meta(max_length=MESSAGES_PER_FRAME_MAX)])


class Unreadable(Exception):
    """The bytes are not a valid message or file. The caller knows whether a peer or a damaged file is the reason."""


def encode(message: m.Request | m.Reply) -> bytes:
    """Return one message as bytes. `join` makes a payload from several of them."""
    return _encoder.encode(message)


def join(encoded: Sequence[bytes]) -> bytes:
    """Return the payload with 1 to 256 messages that `encode` has encoded."""
    count = len(encoded)
    if count == 1:
        return b"\x91" + encoded[0]
    if not 1 <= count <= MESSAGES_PER_FRAME_MAX:
        raise ValueError(f"a frame carries 1 to {MESSAGES_PER_FRAME_MAX} messages, not {count}")
    head = bytes((0x90 | count,)) if count < 16 else b"\xdc" + count.to_bytes(2, "big")
    return head + b"".join(encoded)


def decode_requests(payload: bytes) -> list[m.AnyRequest]:
    """Return the requests in a payload. Raises Unreadable if it holds anything else."""
    return _decode(_requests, payload, "requests")


def decode_replies(payload: bytes) -> list[m.AnyReply]:
    """Return the replies in a payload. Raises Unreadable if it holds anything else."""
    return _decode(_replies, payload, "replies")


def _decode[T](decoder: msgspec.msgpack.Decoder[T], payload: bytes, what: str) -> T:
    if len(payload) > PAYLOAD_BYTES_MAX:
        raise Unreadable(f"a payload of {len(payload)} bytes; at most {PAYLOAD_BYTES_MAX} are allowed")
    try:
        return decoder.decode(payload)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise Unreadable(f"a payload that does not hold {what}: {error}") from None


def encode_whole(value: Any) -> bytes:
    """Return the canonical encoding of data for a file, such as an entry or a proof."""
    return _encoder.encode(value)


def decode_whole[T](data: bytes, kind: type[T], bytes_max: int = PAYLOAD_BYTES_MAX) -> T:
    """Return the value of type `kind` that `encode_whole` encoded. Raises Unreadable for any other encoding."""
    if len(data) > bytes_max:
        raise Unreadable(f"{len(data)} bytes; at most {bytes_max} are allowed")
    try:
        value = msgspec.msgpack.decode(data, type=kind)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise Unreadable(f"not the encoding of {kind.__name__}: {error}") from None
    if _encoder.encode(value) != data:
        raise Unreadable(f"not the canonical encoding of {kind.__name__}")
    return value
