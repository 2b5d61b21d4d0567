"""Tells who wrote an exact value, even if another client has stored it again (§18, authors).

A header's metadata may end with *claims*. Each is an author's key and the version of a value. A mark claims the
contents that it may become, and the header that ends the mark claims its own. Nodes vote only for claims that name the
header's signer, or that the replaced entry has too. So nobody can put a value under another writer's name.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from quorumcache.core.model import EXPIRY_AT, HASH_BYTES, VALUE_HASH_AT, WRITER_AT, header_is_mark, header_metadata

CLAIMS_MAX: Final = 2
#: The version in the claim of a mark without contents.
NO_VERSION: Final = bytes(40)
_KEY_BYTES: Final = 32
CLAIM_BYTES: Final = _KEY_BYTES + len(NO_VERSION)


def claims_count(metadata: bytes) -> int:
    """Return the number of claims. It is in the upper bits of the byte that follows `after`."""
    return metadata[HASH_BYTES] >> 1 if len(metadata) > HASH_BYTES else 0


def without_claims(metadata: bytes) -> bytes:
    """Return the lineage in `metadata`."""
    if not (count := claims_count(metadata)):
        return metadata
    return metadata[:HASH_BYTES] + bytes((metadata[HASH_BYTES] & 1,)) + metadata[HASH_BYTES + 1 : -count * CLAIM_BYTES]


def authors_in(header: bytes) -> dict[bytes, bytes]:
    """Return the author of each version that an exact `header` stands for. `header` may be empty."""
    if not header:
        return {}
    metadata = header_metadata(header)
    count = claims_count(metadata)
    authors = {} if count and header_is_mark(header) else {_version_of(header): header[WRITER_AT]}
    for at in range(len(metadata) - count * CLAIM_BYTES, len(metadata), CLAIM_BYTES):
        authors[metadata[at + _KEY_BYTES : at + CLAIM_BYTES]] = metadata[at : at + _KEY_BYTES]
    return authors


def author_of(header: bytes) -> bytes:
    """Return the writer whose revocation ends an exact entry. No revocation ends a mark with claims."""
    return authors_in(header).get(_version_of(header), b"")


def _version_of(header: bytes) -> bytes:
    return header[VALUE_HASH_AT] + header[EXPIRY_AT]


def with_claims(lineage: bytes, versions: Iterable[bytes], before: bytes, signer: bytes) -> bytes:
    """Return `lineage` with a claim for each of `versions`. Those that the header `before` lacks are by `signer`."""
    authors = authors_in(before)
    claims = [authors.get(version, signer) + version for version in versions]
    flags = bytes((lineage[HASH_BYTES] | len(claims) << 1,))
    return b"".join((lineage[:HASH_BYTES], flags, lineage[HASH_BYTES + 1 :], *claims))


def are_inherited(header: bytes, before: bytes) -> bool:
    """Return whether each claim of `header` names its signer, or is also one of `before`, which may be empty."""
    authors = authors_in(before)
    return all(author in (header[WRITER_AT], authors.get(version)) for version, author in authors_in(header).items())
