"""Finds the keys of a watch that have expired. Nodes do not report that, because an expiry is no write.

Changes bring their expiry times along, and a listing finds those of older keys. A read confirms each expiry, because
the key may have been renewed by a write that the watch has not seen yet.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Callable
from itertools import islice
from typing import Final

from quorumcache.core.client.outcome import Found, Outcome
from quorumcache.core.client.watch import Subject, Told
from quorumcache.core.model import header_expires_at, header_is_delete, slot_of, slot_parts
from quorumcache.core.types import FIELD_TYPES
from quorumcache.core.types.base import field_slot
from quorumcache.driver.cursor import prefix_bytes
from quorumcache.driver.listing import HEADS_MAX, NO_FIELD, Pages, read_heads
from quorumcache.driver.namespace.lease import header_of
from quorumcache.driver.namespace.operations import Operations
from quorumcache.driver.namespace.paging import CLIENT_PAGE_PREFIX
from quorumcache.errors import Misuse

#: The most keys with a time to live that one watch follows.
EXPIRING_KEYS_MAX: Final = 1_000_000


class Expiries:
    """The expiry times of the watched keys. A call that fails or is cancelled loses nothing: the next one goes on."""

    def __init__(self, operations: Operations, subject: Subject, interval_s: float) -> None:
        self._operations = operations
        self._subject = subject
        self._interval_us = round(interval_s * 1e6)
        #: If this is set, only keys whose entries it accepts are followed. That costs a read for each change.
        self.is_wanted: Callable[[Found], bool] | None = None
        self._times_us: dict[bytes, int] = {}
        #: A heap of times and slots. A pair is outdated if `_times_us` has another time.
        self._heap: list[tuple[int, bytes]] = []
        self._unread: dict[bytes, None] = {}
        self._pages: Pages | None = None
        #: When the watch noticed that keys are due.
        self._noticed_us: int | None = None
        self.list_again()

    def list_again(self) -> None:
        """Plan to read the times of all keys, as is needed after a gap."""
        if self._subject.whole:
            self._unread[slot_of(self._subject.namespace, self._subject.prefix)] = None
        else:
            self._pages = Pages(self._operations, self._subject.prefix)

    def note(self, told: Told) -> None:
        """Take the expiry time from a change."""
        if slot_parts(told.slot)[2]:
            return  # A field ends with its key.
        time_us = 0 if told.header is None or told.is_delete else header_expires_at(told.header)
        self._plan(told.slot, time_us)
        if time_us and self.is_wanted is not None:
            self._unread[told.slot] = None

    def wait_s(self) -> float:
        """Return the time until `look` has work. Raises Misuse if there are too many keys."""
        self._check_size()
        if self._unread or self._pages is not None:
            return 0
        if not self._heap:
            return math.inf
        past_us = self._past_us()
        if self._heap[0][0] > past_us:
            return (self._heap[0][0] - past_us) / 1e6
        # Changes get time to arrive first: a read cannot always tell a deleted key from an expired one.
        self._noticed_us = self._noticed_us or past_us
        return max(0, self._noticed_us + self._interval_us + self._operations.configuration.grace_us - past_us) / 1e6

    async def look(self, report: Callable[[bytes, int], None]) -> None:
        """Read the keys that are due or unknown. Call `report` with the slot and time of each that has expired."""
        if self.wait_s():
            return
        noticed_us, self._noticed_us = self._noticed_us or 0, None
        while self._heap and self._heap[0][0] <= noticed_us:
            time_us, slot = heapq.heappop(self._heap)
            if self._times_us.get(slot) == time_us:
                self._unread[slot] = None
        while self._unread or await self._list_page():
            slots = list(islice(self._unread, HEADS_MAX))
            asked = [field_slot(slot, NO_FIELD) for slot in slots] if self._operations.type in FIELD_TYPES else slots
            for slot, outcome in zip(slots, await read_heads(self._operations, asked), strict=True):
                self._settle(slot, outcome, report)
                del self._unread[slot]
            self._check_size()

    async def _list_page(self) -> bool:
        """Add the next page of the listing to the unread slots. Return False if there is none."""
        if self._pages is None or (keys := await self._pages.next()) is None:
            self._pages = None
            return False
        for key in map(prefix_bytes, keys):
            if not key.startswith(CLIENT_PAGE_PREFIX):
                self._unread[slot_of(self._subject.namespace, key)] = None
        return True

    def _settle(self, slot: bytes, outcome: Outcome, report: Callable[[bytes, int], None]) -> None:
        if type(outcome) is Found:
            is_wanted = self.is_wanted is None or self.is_wanted(outcome)
            self._plan(slot, header_expires_at(outcome.header) if is_wanted else 0)
            return
        self._operations.check_miss(outcome, strict=not self._operations.is_primary)
        if (header := header_of(outcome)) and header_is_delete(header):
            self._plan(slot, 0)
        elif self._times_us.get(slot, math.inf) <= self._operations.cluster_us():
            report(slot, self._times_us.pop(slot))

    def _plan(self, slot: bytes, time_us: int) -> None:
        if not time_us:
            self._times_us.pop(slot, None)
            return
        self._times_us[slot] = time_us
        heapq.heappush(self._heap, (time_us, slot))
        if len(self._heap) > 2 * len(self._times_us):
            self._heap = sorted((each_us, each) for each, each_us in self._times_us.items())

    def _past_us(self) -> int:
        """Return a time that has passed on the clocks of all correct nodes."""
        return self._operations.cluster_us() - 2 * self._operations.configuration.max_skew_us

    def _check_size(self) -> None:
        if len(self._times_us) > EXPIRING_KEYS_MAX:
            raise Misuse(f"a watch follows the expiry of at most {EXPIRING_KEYS_MAX} keys: watch a longer prefix")
