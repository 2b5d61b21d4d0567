"""A verified certificate in the form in which a node keeps it: one string, and one object that many batches share."""

from functools import lru_cache
from typing import Final

import msgspec

from quorumcache.core import merkle
from quorumcache.core.model import Certificate, Grant

_ORIGINS_MAX: Final = 4096
_ORIGIN_BYTES: Final = 32 + 16 + 32
_encode: Final = msgspec.msgpack.Encoder().encode
_decode: Final = msgspec.msgpack.Decoder(tuple[bytes, bytes, tuple[Grant, ...]]).decode


class Origin(msgspec.Struct, frozen=True, gc=False):
    """The parts of a `Certificate` that the batches of one writer have in common."""

    configuration: bytes
    group: bytes
    writer: bytes
    ballot: bytes
    grants_count: int


_shared_origin: Final = lru_cache(maxsize=_ORIGINS_MAX)(Origin)


class Batch(msgspec.Struct, eq=False, gc=False):
    """The certificate that the entries of one batch share. Create it with `of`."""

    origin: Origin
    count: int
    #: The root, the writer's signature and the grants. As objects, they would take three times the memory.
    signed: bytes
    #: The digests of the batch's headers, joined. Empty if the node does not know them, or if there is only one.
    leaves: bytes
    #: `counts[i]` is how many grants promise header i. Empty if every grant promises every header.
    counts: bytes
    #: The batch's number in storage, or 0.
    row: int = 0
    #: How many stored entries share this object.
    stored_count: int = 0
    #: With `leaves`: `merkle.upper_of` them, once somebody has asked for a path. Without: the partial tree of the paths
    #: that entries share (`merkle.tree_bytes`).
    tree: bytearray | None = None

    @staticmethod
    def of(certificate: Certificate, leaves: bytes = b"", counts: bytes = b"", row: int = 0) -> Batch:
        """Return a batch without entries for `certificate`."""
        count = certificate.count
        grants = certificate.grants
        ballot = certificate.ballot
        configuration = certificate.configuration
        group = certificate.group
        writer = certificate.writer
        # The certificate may not be verified yet, and the cache must not keep a liar's megabytes.
        is_shared = not ballot and len(configuration) + len(group) + len(writer) <= _ORIGIN_BYTES
        origin = (_shared_origin if is_shared else Origin)(configuration, group, writer, ballot, len(grants))
        # The encoder's buffer is larger than its result, and would stay so.
        signed = bytes(memoryview(_encode((certificate.root, certificate.signature, grants))))
        return Batch(origin, count, signed, leaves if count > 1 else b"", counts, row)

    @property
    def certificate(self) -> Certificate:
        """Build the certificate again. Code that runs for each entry should use `origin`."""
        (root, intent, grants), of = _decode(self.signed), self.origin
        return Certificate(of.configuration, of.group, root, self.count, of.writer, intent, grants, of.ballot)

    def path_of(self, position: int) -> bytes:
        """Return the path of the header at `position`. Needs `leaves`, or that path in `tree`."""
        if not self.leaves:
            return b"" if self.tree is None else merkle.added_path(self.tree, self.count, position)
        if self.tree is None and (upper := merkle.upper_of(self.leaves)):
            self.tree = bytearray(upper)
        return merkle.path_in(self.leaves, self.tree or b"", position)
