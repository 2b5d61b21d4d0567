"""Signed objects made by hand, with any content and any signers: headers, batches, certificates and entries.

For tests that talk to a single node or lie to a client. For honest clients and nodes, see tests/support/cluster.py.
"""

from collections.abc import Iterable

from quorumcache.core import merkle
from quorumcache.core import messages as m
from quorumcache.core.config import Configuration
from quorumcache.core.model import (
    DELETE,
    PUT,
    STAMP_AT,
    TIME_AT,
    Certificate,
    Entry,
    Grant,
    digest_of,
    encode_header,
    stamp_of,
    value_hash_of,
)
from quorumcache.core.proofs.certificate import grant_string, intent_string
from quorumcache.core.quorum import full_bitmap
from tests.support.cluster import key_of, slot


class Crafted:
    """One header, with the salted value and the name of its writer."""

    def __init__(self, raw: bytes, salted: bytes, writer: str) -> None:
        self.raw = raw
        self.salted = salted
        self.writer = writer
        self.digest = digest_of(raw)

    @property
    def stamp(self) -> bytes:
        """Return the header's stamp."""
        return self.raw[STAMP_AT]

    @property
    def time_us(self) -> int:
        """Return the time of the header's stamp."""
        return int.from_bytes(self.raw[TIME_AT], "big")


def craft(
    key: str | bytes,
    time_us: int,
    value: bytes | None = b"value",
    *,
    writer: str = "w1",
    nonce: int = 7,
    salt: bytes = b"s" * 16,
    expires_at_us: int = 0,
    metadata: bytes = b"",
) -> Crafted:
    """Return a header for a key of the namespace "test", or for a slot given as bytes.

    Without a value, it is a delete.
    """
    place = slot(key) if isinstance(key, str) else key
    salted = salt + (value or b"")
    raw = encode_header(
        place,
        stamp_of(time_us, key_of(writer).public, nonce),
        DELETE if value is None else PUT,
        value_hash_of(salted),
        len(value or b""),
        expires_at_us,
        metadata,
    )
    return Crafted(raw, salted, writer)


def root_of(batch: Iterable[Crafted]) -> bytes:
    """Return the Merkle root over the headers of a batch."""
    return merkle.root_of(b"".join(c.digest for c in batch))


def prepare(configuration: Configuration, batch: list[Crafted], *, id: int = 1, writer: str = "") -> m.Prepare:
    """Return the prepare request of a batch, signed by its writer."""
    group = configuration.group_of(slot("a"))
    key = key_of(writer or batch[0].writer)
    signature = key.sign(intent_string(configuration.digest, group.id, root_of(batch)))
    return m.Prepare(id, configuration.digest, group.id, key.public, signature, [c.raw for c in batch])


def certificate(
    configuration: Configuration,
    batch: list[Crafted],
    nodes: Iterable[int] | None = None,
    bitmaps: dict[int, bytes] | None = None,
) -> Certificate:
    """Return a certificate with grants of `nodes`, by default of the first q nodes.

    Each grant covers all headers, unless `bitmaps` has another bitmap for its node.
    """
    group = configuration.group_of(slot("a"))
    root = root_of(batch)
    writer = key_of(batch[0].writer)
    grants = []
    for node in nodes if nodes is not None else range(configuration.q):
        bitmap = (bitmaps or {}).get(node, full_bitmap(len(batch)))
        message = grant_string(configuration.digest, group.id, root, bitmap)
        grants.append(Grant(node, bitmap, key_of(f"node {node}").sign(message)))
    return Certificate(
        configuration.digest,
        group.id,
        root,
        len(batch),
        writer.public,
        writer.sign(intent_string(configuration.digest, group.id, root)),
        tuple(grants),
    )


def entry(
    configuration: Configuration,
    crafted: Crafted,
    batch: list[Crafted] | None = None,
    certified: Certificate | None = None,
) -> Entry:
    """Return the entry of one header of a batch. Without `batch`, the header is alone in its batch."""
    batch = batch or [crafted]
    position = batch.index(crafted)
    leaves = b"".join(c.digest for c in batch)
    return Entry(
        crafted.raw,
        crafted.salted,
        certified or certificate(configuration, batch),
        position,
        merkle.path_of(leaves, position),
    )


def commit(configuration: Configuration, *entries: Entry, id: int = 2) -> m.Commit:
    """Return a commit that passes entries on, each with its own Merkle path."""
    bundles = [m.Bundle(e.certificate, b"", [m.Item(e.position, e.header, e.salted, e.path)]) for e in entries]
    return m.Commit(id, configuration.digest, bundles)


def commit_batch(configuration: Configuration, batch: list[Crafted], *, id: int = 2) -> m.Commit:
    """Return a commit as the writer of a batch sends it: one bundle with all leaves."""
    items = [m.Item(i, c.raw, c.salted) for i, c in enumerate(batch)]
    leaves = b"".join(c.digest for c in batch)
    return m.Commit(id, configuration.digest, [m.Bundle(certificate(configuration, batch), leaves, items)])
