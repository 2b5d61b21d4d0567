"""Counts the uses of keys that a full node lacks, in fixed memory. upkeep/used_keys.py fetches the most used ones.

Keys with the same checksum share a count. That can only cause a needless question, or delay one.
"""

from typing import Final
from zlib import crc32

#: A key is wanted after this many uses. A key that the node has lately evicted is wanted at its first use.
USES_TO_FETCH: Final = 2
#: The most bytes of wanted slots between two calls of `take`.
WANTED_BYTES_MAX: Final = 1 << 20
_WANTED_OVERHEAD_BYTES: Final = 128
#: There is one count for this many bytes of the node's memory, within these bounds.
_BYTES_PER_COUNT: Final = 256
_COUNTS_MIN, _COUNTS_MAX = 1 << 14, 1 << 22
#: All counts are halved when one in so many has begun. So a scan hardly makes any key wanted.
_CROWDED_PART: Final = 16
_COUNT_MAX: Final = 15
#: Stands in place of the count of a key that the node has lately asked about.
_RESTING: Final = 255
_HALVED: Final = bytes([count // 2 for count in range(_RESTING)] + [_RESTING])


class Misses:
    """The misses of a node with `memory_bytes` for its entries."""

    def __init__(self, memory_bytes: int) -> None:
        self._size = min(max(memory_bytes // _BYTES_PER_COUNT, _COUNTS_MIN), _COUNTS_MAX)
        self._counts = bytearray()  # A node with room never needs it.
        self._begun_count = 0
        #: Slot -> its rank.
        self._wanted: dict[bytes, int] = {}
        self._wanted_bytes = 0

    def note(self, slot: bytes, *, was_evicted: bool) -> None:
        """Count a use of the absent key of `slot`."""
        counts = self._counts = self._counts or bytearray(self._size)
        count = counts[at := crc32(slot) % self._size]
        if count == _RESTING:
            return
        counts[at] = count = min(count + 1, _COUNT_MAX)
        is_wanted = was_evicted or count >= USES_TO_FETCH
        if is_wanted and self._wanted_bytes < WANTED_BYTES_MAX:
            self._wanted_bytes += 0 if slot in self._wanted else len(slot) + _WANTED_OVERHEAD_BYTES
            self._wanted[slot] = count + _COUNT_MAX * was_evicted  # The other keys may never have existed.
        self._begun_count += count == 1
        if self._begun_count * _CROWDED_PART >= self._size:
            self._counts = counts.translate(_HALVED)
            self._begun_count = 0

    def take(self) -> list[bytes]:
        """Return the slots that became wanted since the last call, the most urgent first. They may be malformed."""
        wanted = self._wanted
        self._wanted = {}
        self._wanted_bytes = 0
        return sorted(wanted, key=wanted.__getitem__, reverse=True)

    def rest(self, slot: bytes) -> None:
        """Ignore the uses of a slot from `take` until `end_rests`."""
        self._counts[crc32(slot) % self._size] = _RESTING

    def end_rests(self) -> None:
        """Count the uses of all slots again."""
        self._counts = self._counts.replace(bytes([_RESTING]), b"\0")
