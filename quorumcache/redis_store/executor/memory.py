"""Limits the memory that replies take while they are made.

A connection reads only a few values at a time if they are large. Connections with large replies take turns. So a
connection that asks for much has to wait, and the others do not.
"""

import asyncio
from collections.abc import Callable, Sequence
from typing import Final

from quorumcache.core.client.outcome import Found, Outcome

#: How many values a connection reads at once: at the beginning, and at most.
READS_FIRST: Final = 4
READS_MAX: Final = 1024
#: The target size of all values that are read at once.
READ_BYTES_GOAL: Final = 1 << 20
#: `READING_MAX` applies for this time after a value of more than `LARGE_VALUE_BYTES` was read or written.
CAREFUL_S: Final = 600.0
LARGE_VALUE_BYTES: Final = 64 << 10
#: How many values all connections together may read at once. A read of at most `READS_FREE` values never has to wait.
READING_MAX: Final = 512
READS_FREE: Final = 16
#: After this time without a read, a connection starts with `READS_FIRST` again.
_IDLE_S: Final = 1.0
#: The replies to one batch of commands are large if they have more than this.
LARGE_REPLIES_BYTES: Final = 4 << 20
#: How often to check whether slow readers have freed memory for a large reply.
_MEMORY_POLL_S: Final = 0.05


class ReplyBudget:
    """Limits the replies of all connections while they are made.

    `is_full()` returns whether finished replies that clients have not read take too much memory already.
    """

    def __init__(self, is_full: Callable[[], bool] = lambda: False) -> None:
        self._is_full = is_full
        #: Until when the stricter limits hold, on the loop's clock.
        self.careful_until_s = 0.0
        self._reading = 0
        #: Connections that wait to read, in the order in which they asked -> what to call when they may.
        self._readers: dict[ReplyMemory, Callable[[], None]] = {}
        self._is_releasing = False
        #: Connections with large replies -> what to call when it is their turn. Only the first one runs.
        self._large: dict[ReplyMemory, Callable[[], None]] = {}

    def be_careful(self) -> None:
        """Start the stricter limits, because large values were seen."""
        self.careful_until_s = asyncio.get_running_loop().time() + CAREFUL_S

    def may_read(self, memory: ReplyMemory, count: int, go_on: Callable[[], None]) -> bool:
        """Return whether the connection may read `count` values, and count them. If not, `go_on` is called later."""
        if count > READS_FREE and self._reading and asyncio.get_running_loop().time() < self.careful_until_s:
            is_next = not self._readers or next(iter(self._readers)) is memory
            if not is_next or self._reading + count > READING_MAX:
                self._readers[memory] = go_on
                return False
        if self._readers:
            self._readers.pop(memory, None)
        self._reading += count
        return True

    def has_read(self, count: int) -> None:
        """Stop counting values that were being read: they have arrived, or nobody waits for them any longer."""
        self._reading -= count
        self._release_soon()

    def _release_soon(self) -> None:
        if self._readers and not self._is_releasing:
            self._is_releasing = True
            asyncio.get_running_loop().call_soon(self._release)

    def _release(self) -> None:
        """Resume all connections that may read again. They resume together, so that their requests leave together."""
        self._is_releasing = False
        while self._readers:
            memory, go_on = next(iter(self._readers.items()))
            go_on()
            if memory in self._readers:
                break

    def has_turn(self, memory: ReplyMemory, go_on: Callable[[], None]) -> bool:
        """Return whether a connection with large replies may go on. If not, `go_on` is called later."""
        self._large[memory] = go_on
        if next(iter(self._large)) is not memory:
            return False
        if self._is_full():
            asyncio.get_running_loop().call_later(_MEMORY_POLL_S, go_on)
            return False
        return True

    def forget(self, memory: ReplyMemory) -> None:
        """Remove a connection whose replies are made, or are no longer wanted."""
        if self._readers.pop(memory, None) is not None:
            self._release_soon()
        if memory in self._large:
            had_turn = next(iter(self._large)) is memory
            del self._large[memory]
            if had_turn and self._large:
                asyncio.get_running_loop().call_soon(next(iter(self._large.values())))


class ReplyMemory:
    """Limits the replies of one connection while they are made."""

    def __init__(self, together: ReplyBudget) -> None:
        self._together = together
        self._made_bytes = 0
        #: The small results in a row. Commands on one key run in turn, so no single step may reach `_reads_max`.
        self._small_count = 0
        self._reading = 0
        #: How many values to read at once, chosen by the size of the last ones. `_took_s` is when those arrived.
        self._reads_max = READS_FIRST
        self._took_s = 0.0

    @property
    def reads_max(self) -> int:
        """How many values to read at once now."""
        if self._reads_max > READS_FIRST:
            now_s = asyncio.get_running_loop().time()
            if self._took_s + _IDLE_S < now_s < self._together.careful_until_s:
                return READS_FIRST
        return self._reads_max

    def may_read(self, count: int, go_on: Callable[[], None]) -> bool:
        """Return whether `count` values may be read now. If not, `go_on` is called when it is time to ask again."""
        together = self._together
        if self._made_bytes > LARGE_REPLIES_BYTES and not together.has_turn(self, go_on):
            return False
        if not together.may_read(self, count, go_on):
            return False
        self._reading = count
        return True

    def took(self, outcomes: Sequence[Outcome]) -> None:
        """Count the outcomes of operations that ran together, and choose how many values to read at once next time."""
        self.stop_reading()
        count = len(outcomes)
        size = 0
        for outcome in outcomes:
            if type(outcome) is Found:
                size += len(outcome.salted)
                if outcome.fields:
                    size += sum([len(salted) for _, salted in outcome.fields])
        self.made(count, size)

    def made(self, count: int, size: int) -> None:
        """Do the same as `took` for `count` results with `size` bytes together."""
        self._made_bytes += size
        if size > count * LARGE_VALUE_BYTES:
            self._together.be_careful()
        if self._reads_max > READS_FIRST:
            self._took_s = asyncio.get_running_loop().time()
        are_small = size * max(count, self._reads_max) < count * READ_BYTES_GOAL // 4
        self._small_count = self._small_count + count if are_small else 0
        if size > READ_BYTES_GOAL:
            self._reads_max = max(1, count * READ_BYTES_GOAL // size)
        elif self._small_count >= self._reads_max:
            self._small_count = 0
            self._reads_max = min(4 * self._reads_max, READS_MAX)

    def stop_reading(self) -> None:
        """Stop counting the values that were being read."""
        if self._reading:
            self._together.has_read(self._reading)
            self._reading = 0

    def end(self) -> None:
        """Stop counting the replies: they are made, or no longer wanted."""
        self.stop_reading()
        self._together.forget(self)
        self._made_bytes = 0
        self._small_count = 0
