"""Lets single entries from recovery and anti-entropy share the certificate of their batch.

Each entry arrives with its own copy of the certificate, which is often several times its size. Sharing one object saves
that memory, and the certificate is verified only once.
"""

from typing import Final

from quorumcache.core.model import Certificate, Entry, Header
from quorumcache.core.node.node import Node
from quorumcache.core.node.store.records import StoredEntry

#: The work of storing an entry, expressed as bytes of anti-entropy's budget.
ENTRY_COST: Final = 1024


def work_of(entry: Entry) -> int:
    """Return how many bytes of anti-entropy's budget a received entry takes."""
    return len(entry.header) + len(entry.salted) + ENTRY_COST


def check_entry(node: Node, entry: Entry) -> Header:
    """Do the same as `Verifier.check_entry`, but skip a certificate that a stored entry has. Raises Malformed."""
    return node.verifier.check_entry(entry, known=node.slots.memory.batch_with(entry.certificate))


def as_stored(node: Node, header: Header, entry: Entry) -> StoredEntry:
    """Return an entry that `check_entry` accepted, in the form in which the node stores it."""
    batch = node.slots.memory.batch_with(entry.certificate) or node.verifier.batch_of(entry)
    return StoredEntry(
        header.digest, header.raw, entry.salted, batch, entry.position, None if batch.leaves else entry.path
    )


class SharedCertificates:
    """One shared copy of each certificate, for entries that wait for further reports."""

    __slots__ = ("_known",)

    def __init__(self) -> None:
        self._known: dict[Certificate, Certificate] = {}

    def shared(self, entry: Entry) -> Entry:
        """Return `entry` with the shared copy of its certificate."""
        same = self._known.setdefault(entry.certificate, entry.certificate)
        return Entry(entry.header, entry.salted, same, entry.position, entry.path)

    def clear(self) -> None:
        """Forget the certificates. Call this when their entries no longer wait, because nothing else frees them."""
        self._known.clear()
