"""Forges entries and locks with all node keys of an ended epoch, and with the key of one of its writers."""

from collections.abc import Sequence

from quorumcache.core import merkle, model
from quorumcache.core import messages as m
from quorumcache.core.config import Configuration
from quorumcache.core.node.handlers import commit
from quorumcache.core.node.node import Node
from quorumcache.core.node.upkeep.received_entries import as_stored, check_entry
from quorumcache.core.proofs.certificate import exact_grant_string, grant_string, intent_string, vote_string
from sim.base.crypto import Key


class FormerKeys:
    """`nodes` are the keys of the nodes of the epoch `then`, in their order."""

    def __init__(self, then: Configuration, nodes: Sequence[Key], writer: Key) -> None:
        self._then = then
        self._nodes = nodes
        self._writer = writer
        #: The headers of all forgeries.
        self.forged: set[bytes] = set()

    def entry(self, slot: bytes, value: bytes, time_us: int, metadata: bytes = b"") -> model.Entry:
        """Return an entry whose signatures are all valid."""
        writer = self._writer
        salted = bytes(model.SALT_BYTES) + value
        stamp = model.stamp_of(time_us, writer.public, len(self.forged))
        header = model.encode_header(slot, stamp, model.PUT, model.value_hash_of(salted), len(value), 0, metadata)
        self.forged.add(header)
        head = self._then.digest, self._then.group_of(slot).id, merkle.root_of(model.digest_of(header))
        ballot = stamp if self._then.is_exact(slot) else b""
        grants = self._signed(slot, exact_grant_string(*head, ballot) if ballot else grant_string(*head, b"\x01"))
        certificate = model.Certificate(*head, 1, writer.public, writer.sign(intent_string(*head)), grants, ballot)
        return model.Entry(header, salted, certificate, 0, b"")

    def lock(self, entry: model.Entry, ballot: bytes) -> m.Locked:
        """Return a lock of a forged exact `entry`."""
        certificate = entry.certificate
        message = vote_string(certificate.configuration, certificate.group, certificate.root, ballot)
        votes = self._signed(model.header_slot(entry.header), message)
        return m.Locked(entry.header, entry.salted, certificate.signature, ballot, votes)

    def _signed(self, slot: bytes, message: bytes) -> tuple[model.Grant, ...]:
        members = self._then.group_of(slot).members[: self._then.q]
        return tuple(model.Grant(number, b"\x01", self._nodes[number].sign(message)) for number in members)


def plant(node: Node, entry: model.Entry, now_us: int) -> None:
    """Let `node` store `entry` without asking its peers. It then shows the entry in all its answers."""
    header = check_entry(node, entry)
    commit.store(node, header, as_stored(node, header, entry), max(now_us, header.time_us))
