"""The records that a node holds, as plain data: entries, promises, shards, votes and locks."""

from __future__ import annotations

from typing import Final

import msgspec

from quorumcache.core import merkle
from quorumcache.core.messages.exact import Locked
from quorumcache.core.model import (
    STAMP_AT,
    TIME_AT,
    Certificate,
    Entry,
    Grant,
    Header,
    header_salted_bytes,
    header_writer,
)
from quorumcache.core.proofs.certificate import Batch

#: The ballot of a batch from `granted_together`. It means that each entry's ballot is its own stamp. No valid
#: certificate has a ballot of this length.
OWN_STAMPS: Final = b"*"


def granted_together(configuration: bytes, group: bytes, grants: tuple[Grant, ...]) -> Batch:
    """Return one batch for exact entries whose `grants` were signed together (proofs/ballots.py).

    Its certificate has only the parts that the entries have in common, and is never sent. To build a whole certificate
    for each entry would take time and memory, and few entries are ever asked for theirs.
    """
    return Batch(Certificate(configuration, group, b"", 1, b"", b"", grants, OWN_STAMPS), b"", b"")


class Held(msgspec.Struct, eq=False, gc=False):
    """A stored entry.

    `path` is None if it can be computed from the batch's leaves. `row` is the entry's number in storage, or 0. `salted`
    is empty if the value is only on disk.

    In a batch from `granted_together`, `path` has the parts of the certificate that are the entry's own: the writer's
    proof, and from byte `position` on the tail of the grants' proofs. Use `entry` and `ballot` to get its certificate.
    """

    digest: bytes
    header: bytes
    salted: bytes
    batch: Batch
    position: int
    path: bytes | None
    row: int = 0

    @property
    def stamp(self) -> bytes:
        """Return the entry's stamp (48 bytes)."""
        return self.header[STAMP_AT]

    @property
    def time_us(self) -> int:
        """Return the stamp's time in microseconds."""
        return int.from_bytes(self.header[TIME_AT], "big")

    @property
    def ballot(self) -> bytes:
        """Return the ballot in which the entry was certified. It is empty unless the namespace is exact."""
        ballot = self.batch.certificate.ballot
        return self.header[STAMP_AT] if ballot == OWN_STAMPS else ballot

    @property
    def size(self) -> int:
        """Return the bytes of header, salt and value, even if the value is only on disk."""
        return len(self.header) + header_salted_bytes(self.header)

    def entry(self, *, with_value: bool = True) -> Entry:
        """Return the entry with its Merkle path, ready to send. A proof needs no value: pass `with_value=False`."""
        batch, salted = self.batch, self.salted if with_value else b""
        path = batch.path_of(self.position) if self.path is None else self.path
        if batch.certificate.ballot == OWN_STAMPS:
            return Entry(self.header, salted, self._own_certificate(path), 0, b"")
        return Entry(self.header, salted, batch.certificate, self.position, path)

    def _own_certificate(self, proofs: bytes) -> Certificate:
        common, intent, tail = self.batch.certificate, proofs[: self.position], proofs[self.position :]
        grants = tuple([Grant(each.node, each.bitmap, each.signature + tail) for each in common.grants])
        root, writer = merkle.root_of(self.digest), header_writer(self.header)
        return Certificate(common.configuration, common.group, root, 1, writer, intent, grants, self.stamp)


class Promise(msgspec.Struct, eq=False, gc=False):
    """An open promise for `header`. `row` is its number in storage, or 0.

    `intent`, `leaves` and `position` become evidence if the writer signs another header with the same stamp.
    """

    header: Header
    recorded_us: int
    group: bytes
    intent: bytes
    leaves: bytes
    position: int
    row: int = 0


class Shard:
    """A shard's floor (microseconds, never decreasing), whether it is recovering, and which slots it has."""

    __slots__ = ("floor_us", "gone", "number", "recovering", "slots", "sum")

    def __init__(self, number: int, floor_us: int, recovering: bool) -> None:
        self.number = number
        self.floor_us = floor_us
        self.recovering = recovering
        # A dict keeps its order. The order of a set would depend on the interpreter's hash seed.
        self.slots: dict[bytes, None] = {}
        #: Slot -> stamp time, for entries of revoked writers that were dropped before the shard recovered. The node may
        #: have confirmed them, so it takes nothing older from reports. Storage keeps this with the shard's floor.
        self.gone: dict[bytes, int] = {}
        #: The cached checksum for anti-entropy. Each change of the shard clears it.
        self.sum = b""


class Instance(msgspec.Struct, frozen=True, gc=False):
    """The state of compare-and-set in one slot.

    No ballot below `promised` gets a vote or a grant. `voted` is the digest that the node voted for in that ballot.
    Both may be empty.
    """

    promised: bytes = b""
    voted: bytes = b""
    locked: Locked | None = None

    @property
    def lock_ballot(self) -> bytes:
        """Return the ballot of the lock, or empty bytes if there is no lock."""
        return b"" if self.locked is None else self.locked.ballot
