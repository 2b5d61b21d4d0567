"""The exact entries that a distant client has last seen. A change asks for votes on such a hint beside its read (§17).

A hint decides nothing. The change sends its value only after its own read has found that very entry. So a hint may be
of any age or epoch, and all coordinators of a client may share the table.
"""

from collections import OrderedDict
from typing import Final

#: With shorter round trips, a wrong hint costs about as much as a right one saves. The simulator changes it.
ROUND_US_MIN: Final = 10_000
ENTRIES_MAX: Final = 1024
SALTED_BYTES_MAX: Final = 4 << 10


class Hints:
    """The header and salted value of recent slots. Any thread may use it: each step is one call of the table."""

    __slots__ = ("_by_slot", "is_on")

    def __init__(self) -> None:
        #: Whether the nodes are distant enough.
        self.is_on = False
        self._by_slot: OrderedDict[bytes, tuple[bytes, bytes]] = OrderedDict()

    def note_round(self, round_us: int) -> None:
        """Note the present round trip to a quorum."""
        self.is_on = round_us >= ROUND_US_MIN

    def note(self, slot: bytes, header: bytes, salted: bytes) -> None:
        """Note the entry that a read has found or a write has stored. `header` is empty for an absent slot."""
        by_slot = self._by_slot
        by_slot.pop(slot, None)
        if self.is_on and header and len(salted) <= SALTED_BYTES_MAX:
            by_slot[slot] = header, salted
            if len(by_slot) > ENTRIES_MAX:
                by_slot.popitem(last=False)

    def of(self, slot: bytes) -> tuple[bytes, bytes] | None:
        """Return the header and salted value that `slot` probably has."""
        return self._by_slot.get(slot) if self.is_on else None
