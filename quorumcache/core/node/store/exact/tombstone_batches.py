"""Tracks the memory that recent deletions take, so that they do not fill a node.

A deleted compare-and-set key leaves a marker (*tombstone*) for some seconds, so that a delayed write cannot bring the
key back. tombstone_batch.py packs tombstones into batches. This module counts the memory of a node's batches, and knows
when each may be forgotten.

It also computes how fast clients can delete keys without filling the node with tombstones. The node does not enforce
this rate. It only reports it, and a Redis gateway slows its evictions accordingly.
"""

import heapq
from collections.abc import Iterator
from itertools import islice
from typing import Final

from quorumcache.core.model import header_is_delete
from quorumcache.core.node.store.exact.tombstone_batch import BATCHED_BYTES, BatchedTombstone, TombstoneBatch
from quorumcache.core.node.store.memory import Pool
from quorumcache.core.node.store.promises import Promises
from quorumcache.core.node.store.records import PACKED, StoredEntry

#: At the pace of `deletes_max`, tombstones take this share of the memory.
_TOMBSTONES_SHARE: Final = 0.75
#: Clients may make up for slow deleting, or get ahead of the pace, by these parts of a tombstone's lifetime.
_SAVED_PART: Final = 16
_AHEAD_PART: Final = 32
#: The usual cost of a tombstone in a batch.
_USUAL_BYTES: Final = 400
#: A tombstone without a batch costs about this much more.
_SAVED_BYTES: Final = 3 * _USUAL_BYTES


class TombstoneBatches:
    """The tombstone batches of one node. `waiting` has the slots of new packed tombstones."""

    __slots__ = ("_counts", "_due", "_kept_us", "_paced_us", "_slots", "saved_bytes", "waiting")

    def __init__(self, slots: Promises) -> None:
        configuration = slots.configuration
        self._slots = slots
        #: The lifetime of a tombstone: `gap + life`.
        self._kept_us = configuration.gap_us + configuration.op_time_us
        self.waiting: dict[bytes, None] = {}
        #: Batch -> how many of its tombstones are current.
        self._counts: dict[TombstoneBatch, int] = {}
        #: A heap with the time of each batch's oldest tombstone, and its slots.
        self._due: list[tuple[int, tuple[bytes, ...]]] = []
        #: For each pool: when the deletions so far would be over, if they had come at the right pace.
        self._paced_us = [0] * len(slots.memory.pools)
        #: For each pool: about how much more its tombstones would cost without batches.
        self.saved_bytes = [0] * len(slots.memory.pools)

    def take_over(self, old: TombstoneBatches, *, is_counted: bool) -> None:
        """Take the batches of `old`, which is given up. Without `is_counted`, the caller has to `count` them again."""
        self.waiting = old.waiting
        self._due = old._due
        if is_counted:
            self._counts = old._counts
            self._paced_us = old._paced_us
            self.saved_bytes = old.saved_bytes

    def planned(self) -> set[bytes]:
        """Return the slots that `take_waiting` or `due` will still name."""
        return {slot for _, slots in self._due for slot in slots}.union(self.waiting)

    def take_waiting(self, count_max: int) -> dict[bytes, StoredEntry]:
        """Return at most `count_max` tombstones that wait for a batch, by slot."""
        current = self._slots.current
        journal = self._slots.journal
        tombstones: dict[bytes, StoredEntry] = {}
        for slot in list(islice(self.waiting, count_max)):
            if journal is not None and slot in journal.entries:
                continue  # It has no row in storage yet.
            del self.waiting[slot]
            stored = current.get(slot)
            if type(stored) is StoredEntry and stored.batch.origin.ballot == PACKED and header_is_delete(stored.header):
                tombstones[slot] = stored
        return tombstones

    def add(self, batch: TombstoneBatch, now_us: int) -> None:
        """Count a new batch, all of whose tombstones are current."""
        count = len(batch.slots)
        self.note_deletion(batch.slots[0], self.count(batch, count), now_us)
        heapq.heappush(self._due, (min(BatchedTombstone(batch, index).time_us for index in range(count)), batch.slots))

    def due(self, now_us: int, count_max: int) -> Iterator[bytes]:
        """Yield about `count_max` slots of batches that may be old enough to be forgotten. Each batch comes once."""
        current = self._slots.current
        while count_max > 0 and self._due and self._due[0][0] + self._kept_us < now_us:
            _, slots = heapq.heappop(self._due)
            count_max -= len(slots)
            yield from (slot for slot in slots if isinstance(current.get(slot), BatchedTombstone))

    def count(self, batch: TombstoneBatch, change: int) -> int:
        """Note that `change` more tombstones of the batch are current, or fewer. Return the change of its memory."""
        before = self._counts.get(batch, 0)
        if after := before + change:
            self._counts[batch] = after
        else:
            del self._counts[batch]
        cost = change * BATCHED_BYTES + (0 if before and after else batch.cost if after else -batch.cost)
        self._slots.memory.charge_exact(batch.slots[0], cost)
        self.saved_bytes[self._slots.memory.pool_of(batch.slots[0]).number] += change * _SAVED_BYTES
        return cost

    # --- the pace ---

    def note_deletion(self, slot: bytes, cost: int, now_us: int) -> None:
        """Count new tombstones of `cost` bytes against the pace of the slot's pool."""
        pool = self._slots.memory.pool_of(slot)
        paced_us = self._paced_from_us(pool, now_us) + int(cost / self._bytes_per_us(pool))
        self._paced_us[pool.number] = min(paced_us, now_us + self._kept_us // _AHEAD_PART)

    def deletes_max(self, pool: Pool, now_us: int) -> int:
        """Return how many keys of `pool` clients should delete at present, at most. This is only advice.

        At a higher pace, tombstones would fill the node. All writes would then wait until the first ones are forgotten.
        """
        return int(max(0, now_us - self._paced_from_us(pool, now_us)) * self._bytes_per_us(pool) / _USUAL_BYTES)

    def _paced_from_us(self, pool: Pool, now_us: int) -> int:
        return max(self._paced_us[pool.number], now_us - self._kept_us // _SAVED_PART)

    def _bytes_per_us(self, pool: Pool) -> float:
        bytes_max = self._slots.memory.bytes_max
        return _TOMBSTONES_SHARE * max(1, min(pool.bytes_max or bytes_max, bytes_max)) / self._kept_us
