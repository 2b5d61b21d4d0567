"""Lets a node tell a returning peer that an old entry is obsolete, without remembering each deleted key.

An entry is *obsolete* if a quorum of nodes lacks its key and refuses the entry as too old. So this node needs to know
which entries its peers refuse. Each peer names a *fence*: the time up to which it refuses writes of the compare-and-set
keys that it lacks. Background repair then shows that the peer lacks the same keys as this node, with a few exceptions.
This module keeps the fence and the exceptions for each peer and partition of the keys (§17, obsolete entries).
"""

from typing import Final
from zlib import crc32

#: The most exceptions in one round's comparisons with a peer, and the fewest that the comparison of one shard may have.
EXCEPTIONS_MAX: Final = 1 << 16
_SHARD_EXCEPTIONS_MIN: Final = 16


class ShardComparison:
    """One shard of one peer: the peer refuses headers up to `fence_us` in the slots that are empty at this node."""

    __slots__ = ("_exceptions", "_exceptions_max", "fence_us")

    def __init__(self, fence_us: int, exceptions_max: int) -> None:
        self.fence_us = fence_us
        self._exceptions_max = exceptions_max
        # By the checksum of the slot. Slots with the same checksum share the lower time, which is safe.
        self._exceptions: dict[int, int] = {}

    def fence_in(self, slot: bytes) -> int:
        """Return the time up to which the comparison covers `slot`."""
        return min(self.fence_us, self._exceptions.get(crc32(slot), self.fence_us))

    def limit(self, slot: bytes, time_us: int) -> None:
        """Cover `slot` only up to `time_us`. Without room for another exception, this applies to all slots."""
        if time_us >= self.fence_in(slot):
            return
        if len(self._exceptions) < self._exceptions_max:
            self._exceptions[crc32(slot)] = time_us
        else:
            self.fence_us = time_us


class Comparisons:
    """A node's comparison of each shard with each peer, in one epoch. Storage does not keep them."""

    __slots__ = ("_confirmed", "_exceptions_max", "_open")

    def __init__(self, shards: int) -> None:
        self._exceptions_max = max(_SHARD_EXCEPTIONS_MIN, EXCEPTIONS_MAX // shards)
        # Each of these maps a shard, and then a peer.
        self._open: dict[int, dict[int, ShardComparison]] = {}
        self._confirmed: dict[int, dict[int, ShardComparison]] = {}

    def begin(self, shard: int, peer: int, fence_us: int) -> None:
        """Begin to compare `shard` with `peer`. The peer has to name `fence_us` before it shows any key."""
        self._open.setdefault(shard, {})[peer] = ShardComparison(fence_us, self._exceptions_max)

    def only_at_peer(self, shard: int, peer: int, slot: bytes) -> None:
        """Note that `peer` has an entry in `slot`, and this node has none."""
        self._open[shard][peer].limit(slot, 0)

    def confirm(self, shard: int, peer: int) -> None:
        """Let a finished comparison count, unless the previous one with `peer` reaches further.

        The caller makes sure that the peer has not restarted since it named its fence.
        """
        comparison = self._open[shard].pop(peer)
        known = self._confirmed.setdefault(shard, {})
        if peer not in known or comparison.fence_us >= known[peer].fence_us:
            known[peer] = comparison

    def forgotten(self, shard: int, slot: bytes, time_us: int) -> None:
        """Note that this node forgets its entry of `time_us`. The peers may have had a later one in that slot."""
        for comparisons in (self._open, self._confirmed):
            for comparison in comparisons.get(shard, {}).values():
                comparison.limit(slot, time_us)

    def fences_in(self, shard: int, slot: bytes) -> list[int]:
        """Return the peers' fences in `slot`, which has to be empty at this node."""
        return [comparison.fence_in(slot) for comparison in self._confirmed.get(shard, {}).values()]
