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
#: Returns whether the backend can read serialized bytes. For all its calls, other bytes are no value.
Readable = Callable[[bytes], bool]


def entry_in(operations: Operations, slot: bytes, seen: Outcome) -> tuple[bytes, bytes]:
    """Return the header and stored bytes that a read found, or no bytes. Raises Unavailable if it is uncertain."""
    if type(seen) is not Found:
        operations.check_miss(seen, True)
        return b"", b""
    if is_root(seen.salted):
        operations.paging.note(slot, seen.salted[SALT_BYTES:])
    return seen.header, operations.bytes_of(slot, seen)


def is_value(operations: Operations, header: bytes, stored: bytes, is_readable: Readable = lambda data: True) -> bool:
    """Return whether a backend's `get` would return a value for this entry. The root of a large value counts."""
    if not header or not (held := envelope.present(stored, 0, operations.cluster_us())).exists:
        return False
    return held.kind is not envelope.Kind.VALUE or held.data is None or is_readable(held.data)
