"""Lets a full node keep some records of deleted and expired keys for a peer that is down.

A peer that misses the deletion or expiry of a compare-and-set key returns with the old value. Nodes with free room keep
the deletion marker (*tombstone*) or the expired entry until that peer has it. But a cache is normally full, so its
nodes would never keep them. This module gives such entries a bounded share of the node's room (§17, repair 7).
"""

from typing import Final

#: The share is this part of the node's room. A faulty peer can make the node evict that much, by never agreeing.
SHARE_PART: Final = 8
#: The memory of an entry outside a batch, beside its header and value. This includes its place in the share.
_ENTRY_BYTES: Final = 1600


class RetainedTombstones:
    """The slots whose entries are in the share. An entry keeps its place until it leaves the node."""

    __slots__ = ("_bytes_used", "costs")

    def __init__(self) -> None:
        self.costs: dict[bytes, int] = {}
        self._bytes_used = 0

    def admit(self, slot: bytes, size: int, room_bytes: int) -> bool:
        """Give the entry of `slot`, with `size` bytes, a place if it fits. Return whether it has one."""
        cost = _ENTRY_BYTES + size
        if slot not in self.costs and self._bytes_used + cost <= room_bytes // SHARE_PART:
            self.costs[slot] = cost
            self._bytes_used += cost
        return slot in self.costs

    def release(self, slot: bytes) -> None:
        """Free the place of `slot`, if it has one."""
        self._bytes_used -= self.costs.pop(slot, 0)
