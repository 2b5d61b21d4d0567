"""Tells who wrote an exact value, even if another client has stored it again (§18, authors).

A header's metadata may end with *claims*. Each is an author's key and the version of a value. A mark claims the
contents that it may become. A value that comes out of a mark claims itself, unless its author signs it. Nodes vote only
for claims that name the header's signer, or that the replaced entry has too. So nobody can put a value under another
writer's name.
"""

from collections.abc import Sequence
from typing import Final

from quorumcache.core.model import EXPIRY_AT, HASH_BYTES, VALUE_HASH_AT, WRITER_AT, header_is_mark, header_metadata

CLAIMS_MAX: Final = 2
#: The version in the claim of a mark without contents.
_NO_VERSION: Final = bytes(40)
_KEY_BYTES: Final = 32
CLAIM_BYTES: Final = _KEY_BYTES + len(_NO_VERSION)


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


def is_mark_without_claims(header: bytes) -> bool:
    """Return whether `header` is a mark of protocol 8. Its signer counts as the author of both contents."""
    return header_is_mark(header) and not claims_count(header_metadata(header))


def author_in(before: bytes, version: bytes) -> bytes | None:
    """Return the author from whom a successor of the header `before` inherits `version`, or None."""
    return before[WRITER_AT] if is_mark_without_claims(before) else authors_in(before).get(version)


def claims_for(versions: Sequence[bytes], before: bytes, signer: bytes, *, is_mark: bool) -> list[bytes]:
    """Return the claims of a header that replaces `before`, and stands for the contents with these `versions`."""
    claims = [(author_in(before, version) or signer) + version for version in versions]
    if is_mark:
        return claims or [signer + _NO_VERSION]
    return [claim for claim in claims if not claim.startswith(signer)]


def with_claims(lineage: bytes, claims: Sequence[bytes]) -> bytes:
    """Return the metadata that consists of `lineage` and `claims`."""
    flags = bytes((lineage[HASH_BYTES] | len(claims) << 1,))
    return b"".join((lineage[:HASH_BYTES], flags, lineage[HASH_BYTES + 1 :], *claims))


def are_inherited(header: bytes, before: bytes) -> bool:
    """Return whether each claim of `header` names its signer, or comes from `before`, which may be empty."""
    signer = header[WRITER_AT]
    return all(author in (signer, author_in(before, version)) for version, author in authors_in(header).items())
