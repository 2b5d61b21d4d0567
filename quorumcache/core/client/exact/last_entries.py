"""Remembers the entries that a client has just decided, so that its next change of a slot can skip the read.

An entry here is only a guess of the current one. Nodes check the guess when they vote. The rules are in
docs/internals/spec/17c-batches.md, "Without a read".
"""

from collections import OrderedDict
from typing import Final

ENTRIES_MAX: Final = 1024
#: The limits for one value, and for all values together.
SALTED_BYTES_MAX: Final = 64 << 10
ALL_BYTES_MAX: Final = 4 << 20
#: A guess is used only for op_time / `_FRESH_PART`, because skipping the read has a risk. If nodes have failed
#: meanwhile, the proposal ends as unknown. A read would find the problem in time.
_FRESH_PART: Final = 64


class LastEntries:
    """The header and salted value that a client saw last in each slot. They are fresh for op_time / `fresh_part`."""

    def __init__(self, op_time_us: int, fresh_part: int = _FRESH_PART) -> None:
        self._op_time_us = op_time_us
        self.fresh_us = op_time_us // fresh_part
        #: Slot -> its entry, and until when that may be used. The oldest comes first.
        self._entries: OrderedDict[bytes, tuple[tuple[bytes, bytes], int]] = OrderedDict()
        self._bytes = 0
        self._off_until_us = 0

    def put(self, slot: bytes, entry: tuple[bytes, bytes], now_us: int) -> None:
        """Remember `entry` for `slot`, unless it is large or the client has met a rival."""
        self.take(slot, now_us)
        if len(entry[1]) <= SALTED_BYTES_MAX and now_us >= self._off_until_us:
            self._entries[slot] = entry, now_us + self.fresh_us
            self._bytes += len(entry[1])
            while len(self._entries) > ENTRIES_MAX or self._bytes > ALL_BYTES_MAX:
                self.take(next(iter(self._entries)), now_us)

    def take(self, slot: bytes, now_us: int) -> tuple[bytes, bytes] | None:
        """Forget the entry of `slot`. Return it if it is fresh."""
        entry, until_us = self._entries.pop(slot, (None, 0))
        if entry is not None:
            self._bytes -= len(entry[1])
        return entry if now_us <= until_us else None

    def note_rival(self, now_us: int) -> None:
        """Stop guessing for op_time, because another client writes the same keys. A wrong guess breaks up its batch."""
        self._entries.clear()
        self._bytes = 0
        self._off_until_us = now_us + self._op_time_us
