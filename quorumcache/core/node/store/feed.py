"""The recent changes of a node, in two lists.

Watches get the headers of stored entries. Clients that keep copies get the slots whose entries changed in any way, also
by a removal. Both lists are bounded. A client hears that changes are lost if it asks too late, or after a restart.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Sequence
from itertools import islice
from typing import Final

#: The most headers that the feed keeps, and their bytes.
KEPT_MAX: Final = 1 << 14
KEPT_BYTES_MAX: Final = 8 << 20
#: The most headers that one request examines, including those of other keys.
EXAMINED_HEADERS_MAX: Final = 8192
#: The most changed slots that the feed keeps.
CHANGED_SLOTS_MAX: Final = 1024


class Feed:
    """The latest changes of one node, numbered from 0.

    `head` is the number of the next header, and `slots_head` that of the next changed slot.
    """

    __slots__ = ("_bytes", "_kept", "_slots", "head", "id", "slots_head")

    def __init__(self) -> None:
        self._kept: deque[bytes] = deque()
        self._bytes = 0
        self.head = 0
        self._slots: deque[bytes] = deque(maxlen=CHANGED_SLOTS_MAX)
        self.slots_head = 0
        #: Differs after each restart. It is the time of the first request for changes, and 0 until then.
        self.id = 0

    @property
    def tail(self) -> int:
        """Return the number of the oldest change that is kept."""
        return self.head - len(self._kept)

    def note(self, header: bytes) -> None:
        """Add the header of a stored entry."""
        kept = self._kept
        kept.append(header)
        self._bytes += len(header)
        self.head += 1
        while len(kept) > KEPT_MAX or self._bytes > KEPT_BYTES_MAX:
            self._bytes -= len(kept.popleft())

    def note_all(self, headers: Sequence[bytes]) -> None:
        """Add the headers of stored entries, in order."""
        kept = self._kept
        kept.extend(headers)
        self._bytes += sum(map(len, headers))
        self.head += len(headers)
        if (excess := len(kept) - KEPT_MAX) > 0:
            self._bytes -= sum(map(len, [kept.popleft() for _ in range(excess)]))
        while self._bytes > KEPT_BYTES_MAX:
            self._bytes -= len(kept.popleft())

    def since(self, after: int) -> list[bytes]:
        """Return a bounded number of headers, from number `after` on. `after` must not be below `tail`."""
        if self.head - after <= EXAMINED_HEADERS_MAX:
            return _last(self._kept, self.head - after)
        first = after - self.tail
        return list(islice(self._kept, first, first + EXAMINED_HEADERS_MAX))

    def note_slot(self, slot: bytes) -> None:
        """Note that `slot` got another entry, or lost its entry. Without this call, clients would read old copies."""
        self._slots.append(slot)
        self.slots_head += 1

    def note_slots(self, slots: Collection[bytes]) -> None:
        """Do `note_slot` for each of `slots`."""
        self._slots.extend(slots)
        self.slots_head += len(slots)

    def slots_since(self, after: int) -> list[bytes] | None:
        """Return the changed slots from number `after` on, or None if the feed does not have all of them."""
        count = self.slots_head - after
        return _last(self._slots, count) if 0 <= count <= len(self._slots) else None


def _last(items: deque[bytes], count: int) -> list[bytes]:
    """Return the last `count` items, without walking through the others."""
    return list(islice(reversed(items), count))[::-1]
