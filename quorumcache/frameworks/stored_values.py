"""Shows an entry to an atomic change of a backend, in a plain or an exact namespace."""

from collections.abc import Callable

from quorumcache.core.client.exact.draft import Replacement
from quorumcache.core.client.outcome import Found, Outcome
from quorumcache.core.model import SALT_BYTES
from quorumcache.driver.namespace.operations import Operations
from quorumcache.driver.namespace.paging import is_root
from quorumcache.driver.values import envelope

#: Takes the header and the stored bytes of an entry, both empty if there is none. Returns None to change nothing.
EntryChanger = Callable[[bytes, bytes], Replacement | None]


def entry_in(operations: Operations, slot: bytes, seen: Outcome) -> tuple[bytes, bytes]:
    """Return the header and stored bytes that a read found, or no bytes. Raises Unavailable if it is uncertain."""
    if type(seen) is not Found:
        operations.check_miss(seen, True)
        return b"", b""
    if is_root(seen.salted):
        operations.paging.note(slot, seen.salted[SALT_BYTES:])
    return seen.header, operations.bytes_of(slot, seen)


def is_value(operations: Operations, header: bytes, stored: bytes) -> bool:
    """Return whether `get` would return a value for this entry."""
    return bool(header) and envelope.present(stored, 0, operations.cluster_us()).exists
