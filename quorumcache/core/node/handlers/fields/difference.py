"""Saves a client from downloading a whole set or map again if only a few of its entries have changed.

The client sends short hashes of the entries (*fields*) that it knows. The node returns the other fields, and says which
of the known ones it lacks. If the difference is too large, the node answers as it does for a first read of the key (§6,
read by difference).
"""

from quorumcache.core import messages as m
from quorumcache.core.model import Malformed
from quorumcache.core.node.handlers.fields import rules as fields
from quorumcache.core.node.state import NodeState
from quorumcache.core.node.store.fields.key import Key
from quorumcache.core.node.store.records import StoredEntry
from quorumcache.core.types.digests import digest_of_kept


def difference(node: NodeState, request: m.Difference, now_us: int, client: bytes | None) -> m.Reply:
    """Answer a `Difference`. If it is too large, answer with the key's outline. Raises Malformed."""
    if len(request.known) % 8:
        raise Malformed("each known digest of a field has to have 8 bytes")
    key = node.slots.keys.get(request.slot)
    reply = None if key is None or key.is_unsure else _small_difference(node, key, request, now_us)
    if reply is None:
        whole = fields.outline(node, request, now_us, client)
        if not isinstance(whole, m.OutlineReply):
            return whole
        reply = m.DifferenceReply(request.id, now_us, whole.base, whole.floor_us, whole.entries, whole.buckets)
    if not node.slots.lacking_bytes:  # If values are missing, the driver repeats the request. Count the use only once.
        node.slots.memory.touched([request.slot])
        node.slots.note_misses([request.slot])
    return reply


def _small_difference(node: NodeState, key: Key, request: m.Difference, now_us: int) -> m.DifferenceReply | None:
    known = request.known
    if len(key.fields) > len(known) // 8 + m.DIFFERENCE_ENTRIES_MAX:
        return None
    others = {stored.digest[:8]: stored for stored in key.fields.values()}
    if len(others) < len(key.fields):
        return None  # A writer has made two digests begin alike.
    found = [others.pop(known[at : at + 8], None) for at in range(0, len(known), 8)]
    if not _fits(list(others.values())):
        return None
    slots = node.slots
    return m.DifferenceReply(
        request.id,
        now_us,
        slots.entry_of(key.base),
        node.shown_floor_us(request.slot, now_us),
        [slots.entry_of(stored) for stored in others.values()],
        b"",
        lacking=[place for place, stored in enumerate(found) if stored is None],
        kept=digest_of_kept([stored.digest for stored in found if stored is not None]),
    )


def _fits(entries: list[StoredEntry]) -> bool:
    """Return whether `entries` and their proofs fit into a reply. Making a path can mean hashing its whole batch."""
    if len(entries) > m.DIFFERENCE_ENTRIES_MAX:
        return False
    batches = {id(stored.batch): len(stored.batch.leaves) for stored in entries}
    return (
        sum(stored.size + fields.proof_cost(stored) for stored in entries) + sum(batches.values()) // 8
        < m.OUTLINE_BYTES_MAX
    )
