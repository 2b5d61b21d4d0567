"""The plans to remove expiring entries and tombstones, by time. No call walks through all of them."""

from collections.abc import Iterator, Mapping
from heapq import heappop, heappush
from itertools import chain
from typing import Final

import msgspec

from quorumcache.core.node.store.records import StoredEntry

#: A cleaning examines this many plans for each new one.
CLEANED_EACH: Final = 16
_SLACK: Final = 1024


class Plan(msgspec.Struct, frozen=True, order=True, gc=False):
    """The plan to remove the entry of `slot` after `due_us`. It is void if the slot has another entry by then."""

    due_us: int
    slot: bytes
    entry_digest: bytes


class ReapQueue:
    """A priority queue of plans. Each time that it has grown by half, a *cleaning* drops the void ones."""

    __slots__ = ("_count_max", "_heap", "_uncleaned")

    def __init__(self) -> None:
        self._heap: list[Plan] = []
        #: The rest of the heap with which the cleaning began. A heap stays one if it loses items at its end.
        self._uncleaned: list[Plan] = []
        self._count_max = _SLACK

    def __len__(self) -> int:
        return len(self._heap) + len(self._uncleaned)

    def __iter__(self) -> Iterator[Plan]:
        return chain(self._heap, self._uncleaned)

    def add(self, plan: Plan, current: Mapping[bytes, StoredEntry]) -> None:
        """Add `plan`. The node's `current` entries tell which other plans are void."""
        heap = self._heap
        uncleaned = self._uncleaned
        heappush(heap, plan)
        if uncleaned:
            for each in uncleaned[-CLEANED_EACH:]:
                if (stored := current.get(each.slot)) is not None and stored.digest == each.entry_digest:
                    heappush(heap, each)
            del uncleaned[-CLEANED_EACH:]
            self._count_max = len(heap) * 3 // 2 + _SLACK
        elif len(heap) >= self._count_max:
            self._heap = []
            self._uncleaned = heap

    def take_due(self, now_us: int) -> Plan | None:
        """Remove and return the earliest plan, if it is due before `now_us`."""
        heap = self._heap
        other = self._uncleaned
        if not heap or (other and other[0] < heap[0]):
            heap = other
        return heappop(heap) if heap and heap[0].due_us < now_us else None
