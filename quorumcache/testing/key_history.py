"""Remembers the writes to one exact key or CRDT that a read may still find.

No method takes more than `WRITES_MAX` steps for each register that it is asked about, on average.
"""

import heapq
from collections import Counter, OrderedDict
from itertools import islice
from typing import Final

from quorumcache.testing.registers import NEVER, Access, allowed, current

#: A key is no longer judged if one register has more concurrent writes. Those with an unknown outcome count too.
WRITES_MAX: Final = 256
#: A counter's generation keeps this many adds apart.
_ADDS_MAX: Final = 4


class PossibleEnds:
    """The times at which a key may have ended. A handle's `ttl` is one, because it counts only for a fresh key."""

    def __init__(self) -> None:
        self._future: list[tuple[int, int, Access]] = []  # A heap, by start and call.
        self._begun: list[Access] = []
        self._latest_us = -NEVER

    def add(self, end: Access) -> None:
        """Add the one possible end of a call. Its `end_us` may be set later."""
        heapq.heappush(self._future, (end.start_us, end.by, end))

    def overlap(self, since_us: int, now_us: int) -> bool:
        """Return whether the key may have ended in this time. `now_us` must never fall."""
        while self._future and self._future[0][0] <= now_us:
            self._begun.append(heapq.heappop(self._future)[2])
        while self._begun and self._begun[-1].end_us != NEVER:
            self._latest_us = max(self._latest_us, self._begun.pop().end_us)
        return bool(self._begun) or self._latest_us >= since_us


class Adds:
    """The amounts that calls have added to a counter."""

    def __init__(self) -> None:
        #: The sums of the positive amounts at True, and of the others at False.
        self.begun = Counter[bool]()
        self.acknowledged = Counter[bool]()
        #: The latest generation, and its acknowledged sum.
        self.generation = b""
        self.total = 0

    def acknowledge(self, amount: int, generation: bytes) -> None:
        """Note that an add has reached `generation`."""
        self.acknowledged[amount > 0] += amount
        if generation > self.generation:
            self.generation = generation
            self.total = 0
        if generation == self.generation:
            self.total += amount


class KeyHistory:
    """The registers of one key. They go by their slots, and those of a counter by its generations."""

    def __init__(self, name: str, kind: str, skew_us: int) -> None:
        self.name = name
        self.kind = kind
        self.is_judged = True
        self.may_be_evicted = False
        #: A call that began earlier cannot be judged, because the writes of that time may be forgotten.
        self.horizon_us = 0
        self.ends = PossibleEnds()
        self.adds = Adds()
        #: Each register with each value that was ever written to it.
        self.issued: set[tuple[bytes, object]] = set()
        #: Of an exact key: the latest decided header, with its call.
        self.decided = b"", 0
        #: Of siblings: the stamp of each one.
        self.stamps: dict[bytes, bytes] = {}
        self._skew_us = skew_us
        self._writes = OrderedDict[bytes, list[Access]]()
        self._deletions = [Access(None, -1, -1)]

    def write(self, register: bytes, write: Access, now_us: int) -> None:
        """Add a write to one register."""
        if not self.is_judged:
            return
        kept = self._kept(self._writes.get(register, [Access(None, -1, -1)]), now_us)
        if self.kind == "counter" and len(kept) >= _ADDS_MAX:  # Each add only says that the generation exists.
            write.start_us = max(write.start_us, kept.pop().start_us)
        self._writes[register] = [*kept, write]
        self.issued.add((register, write.value))

    def delete(self, deletion: Access, now_us: int) -> None:
        """Add a write of None to all registers."""
        if self.is_judged:
            self._deletions = [*self._kept(self._deletions, now_us), deletion]

    def registers(self, expected_count: int = 0) -> tuple[list[bytes], bool]:
        """Return registers that may have a value, and whether these are all. Forget the empty ones on the way.

        The result has at most `WRITES_MAX` more than `expected_count`.
        """
        empty = []

        def may_have_value(register: bytes) -> bool:
            if self.allowed(register, self.horizon_us, NEVER) != {None}:
                return True
            if all(write.end_us < self.horizon_us for write in self._writes[register]):
                empty.append(register)
                return False
            return True  # An open removal may still hit a later write.

        found = list(islice(filter(may_have_value, self._writes), expected_count + WRITES_MAX))
        for register in empty:
            del self._writes[register]
        return found, len(found) == len(self._writes)

    def allowed(self, register: bytes, start_us: int, end_us: int) -> set[object]:
        """Return the values that a read in this time may find, apart from `ends`."""
        return allowed(self._writes_to(register), start_us, end_us, self._skew_us)

    def last(self, register: bytes, time_us: int) -> Access:
        """Return the latest write that was complete before `time_us`."""
        complete = (write for write in self._writes_to(register) if write.end_us < time_us)
        return max(complete, key=lambda write: write.start_us)

    def _writes_to(self, register: bytes) -> list[Access]:
        return [*self._writes.get(register, ()), *self._deletions]

    def _kept(self, writes: list[Access], now_us: int) -> list[Access]:
        """Return those of `writes` that a call may still find. Give up the open calls first, and then the key."""
        if len(writes) >= WRITES_MAX:
            self.horizon_us = now_us
        kept = current(writes, self.horizon_us)
        self.is_judged = len(kept) < WRITES_MAX
        return kept
