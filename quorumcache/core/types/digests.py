"""The digests of a key with fields, which nodes report and clients check (§6)."""

from collections.abc import Iterable, Mapping
from hashlib import blake2b
from typing import Final
from zlib import crc32

import msgspec

from quorumcache.core.model import (
    ABSENT_DIGEST,
    SLOT_AT,
    VALUE_HASH_AT,
    Malformed,
    digest_of,
    value_hash_of,
)
from quorumcache.core.types.base import KEY_FIELDS_MAX, FieldEntry, base_slot_of

#: Up to this many fields are hashed directly. More are hashed in buckets, so a change hashes only one bucket again.
FLAT_MAX: Final = 64
_FLAT_DOMAIN: Final = b"\x03"
_BUCKETS_DOMAIN: Final = b"\x04"
_BUCKET_DOMAIN: Final = b"\x05"
_FIELD_DOMAIN: Final = b"\x06"
_KEPT_DOMAIN: Final = b"\x08"
#: The most bytes that `pack` adds to each field.
PACKED_BYTES_EACH: Final = 10
_packer: Final = msgspec.msgpack.Encoder()
_unpacker: Final = msgspec.msgpack.Decoder(list[bytes])


def is_flat(count: int) -> bool:
    """Return whether a key of `count` fields is hashed without buckets."""
    return count <= FLAT_MAX


def bucket_of(slot: bytes) -> int:
    """Return which of the 256 buckets a field's slot belongs to."""
    return crc32(slot) & 0xFF


def bucket_digest(digests: Mapping[bytes, bytes]) -> bytes:
    """Return the digest (32 bytes) of one bucket. It covers its fields' digests in the order of their slots."""
    return blake2b(_BUCKET_DOMAIN + b"".join([digests[slot] for slot in sorted(digests)]), digest_size=32).digest()


def digest_of_buckets(base: bytes, buckets: Mapping[int, bytes]) -> bytes:
    """Return the digest of a large key. It covers the base's digest, and each bucket's number and digest."""
    parts = [_BUCKETS_DOMAIN, base]
    for number in sorted(buckets):
        parts += (bytes((number,)), buckets[number])
    return blake2b(b"".join(parts), digest_size=32).digest()


def digest_of_key(base: bytes, digests: Mapping[bytes, bytes]) -> bytes:
    """Return the digest (32 bytes) of a whole key, from the digest of its base and its fields' digests by slot."""
    if is_flat(len(digests)):
        flat = b"".join([digests[slot] for slot in sorted(digests)])
        return blake2b(_FLAT_DOMAIN + base + flat, digest_size=32).digest()
    return digest_of_buckets(base, {n: bucket_digest(part) for n, part in bucketed(digests).items()})


def bucketed(digests: Mapping[bytes, bytes]) -> dict[int, dict[bytes, bytes]]:
    """Return the fields' digests, grouped by bucket."""
    buckets: dict[int, dict[bytes, bytes]] = {}
    for slot, digest in digests.items():
        buckets.setdefault(bucket_of(slot), {})[slot] = digest
    return buckets


def digest_of_field(base: bytes, field: bytes) -> bytes:
    """Return the digest that a read of one field reports. `field` is the field's digest, or zeros if it is absent."""
    return blake2b(_FIELD_DOMAIN + base + field, digest_size=32).digest()


def digest_of_kept(digests: list[bytes]) -> bytes:
    """Return `DifferenceReply.kept` for the digests of the known fields that a node has, in their given order."""
    return blake2b(_KEPT_DOMAIN + b"".join(digests), digest_size=32).digest()


def pack(fields: Iterable[FieldEntry]) -> bytes:
    """Return the headers and salted values of `fields` as one string, for the reply to a read."""
    return _packer.encode([part for entry in fields for part in entry])


def unpack(packed: bytes) -> list[FieldEntry]:
    """Return the fields that `pack` encoded. Raises Malformed."""
    if not packed:
        return []
    try:
        parts = _unpacker.decode(packed)
    except msgspec.DecodeError as error:
        raise Malformed(f"fields that cannot be read: {error}") from None
    if len(parts) & 1 or len(parts) > 2 * KEY_FIELDS_MAX:
        raise Malformed("fields without values, or too many of them")
    return list(zip(parts[::2], parts[1::2], strict=True))


def fields_in(digest: bytes, slot: bytes, base: bytes, packed: bytes) -> list[FieldEntry] | None:
    """Return the fields in a reply to a read of `slot`, or None unless `digest` covers them and `base`.

    The slot of a base gives all fields of the key. The slot of a field gives that field, if it exists.
    """
    try:
        fields = unpack(packed)
    except Malformed:
        return None
    if any(value_hash_of(salted) != raw[VALUE_HASH_AT] for raw, salted in fields):
        return None
    digests = {raw: digest_of(raw) for raw, _ in fields}
    base_digest = digest_of(base)
    if base_slot_of(slot) == slot:
        by_slot = {slot_in(raw): found for raw, found in digests.items()}
        good = len(by_slot) == len(fields) and digest_of_key(base_digest, by_slot) == digest
    else:
        good = len(fields) <= 1 and digest_of_field(base_digest, next(iter(digests.values()), ABSENT_DIGEST)) == digest
    return fields if good else None


def slot_in(raw: bytes) -> bytes:
    """Return the slot in a header that is not verified yet.

    This never raises: a digest check refutes bad bytes later.
    """
    at = SLOT_AT
    try:
        key_at = at + 3 + raw[at]
        field_at = key_at + (raw[key_at - 2] << 8 | raw[key_at - 1]) + 2
        return raw[at : field_at + (raw[field_at - 2] << 8 | raw[field_at - 1])]
    except IndexError:
        return raw
