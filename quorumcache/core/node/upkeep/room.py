"""Keeps a node with too little memory from fetching the same entries again and again (§8, rule 16)."""

from quorumcache.core.model import SALT_BYTES
from quorumcache.core.node.handlers.admission import cost_of
from quorumcache.core.node.handlers.exact.room import may_store
from quorumcache.core.node.node import Node


def still_lacks_room(node: Node, slot: bytes, digest: bytes, now_us: int) -> bool:
    """Return whether a register's entry with `digest` has found no room before, and would find none at present.

    Like an attempt to store the entry, this may evict other keys.
    """
    slots = node.slots
    header = node.unstored.header_of(digest)
    if header is None or header.slot != slot:
        return False
    if node.configuration.is_exact(slot):
        # The commit of a locked header tells the node when that lock may end, even if it finds no room.
        return slots.instances.get(slot).locked is None and not may_store(slots, header, now_us)
    before = slots.current.get(slot)
    cost = cost_of(header) - (0 if before is None else slots.cost_of(before))
    if not (slots.memory.fits(slot, cost) or slots.evictor.make_room(slot, cost, now_us)):
        return True
    stored_bytes = len(header.raw) + SALT_BYTES + header.size
    return slots.values is not None and not slots.evictor.make_stored_room(slot, stored_bytes, now_us)
