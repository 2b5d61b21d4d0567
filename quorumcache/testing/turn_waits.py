"""Keeps the time that calls have waited for their turns, until a row of a test cluster's history takes it."""

import asyncio
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Final
from weakref import WeakKeyDictionary

from quorumcache.errors import Unavailable

#: A shorter wait gets no row of its own. On a real clock, even a free turn takes some microseconds.
_ROW_US_MIN: Final = 1000


@dataclass
class _Wait:
    #: The slots that the call has waited for. A call that has only paused has none.
    slots: set[bytes] = field(default_factory=set)
    took_us: int = 0
    #: The slot that the call has read after the wait, if any.
    read_slot: bytes = b""


class TurnWaits:
    """Adds a wait to the write that follows it.

    If a call ends without that write, `add_row` gets a slot, the length of the wait, and the call's failure or None.
    """

    def __init__(self, now_us: Callable[[], int], add_row: Callable[[bytes, int, BaseException | None], None]) -> None:
        self._now_us = now_us
        self._add_row = add_row
        self._by_turn: WeakKeyDictionary[object, _Wait] = WeakKeyDictionary()
        #: By slot: the wait of a turn that has ended just before its write.
        self._before_write_us: dict[bytes, int] = {}

    @contextmanager
    def timed(self, turn: object, slot: bytes) -> Iterator[None]:
        """See `WaitListener.timed`."""
        wait = self._by_turn.pop(turn, None) or _Wait()  # No other call may take it meanwhile.
        wait.slots |= {slot} - {b""}
        began_us = self._now_us()
        try:
            yield
        finally:
            wait.took_us += self._now_us() - began_us
            self._by_turn[turn] = wait

    def note_read(self, slot: bytes) -> None:
        """Note that a call begins to read `slot`."""
        for wait in self._waits_for([slot]):
            wait.read_slot = slot

    def take_us(self, slots: Collection[bytes]) -> int:
        """Return how long the call has waited that now writes `slots`, and forget that time."""
        took_us = sum(self._before_write_us.pop(slot, 0) for slot in slots)
        for wait in self._waits_for(slots)[:1]:
            took_us += wait.took_us
            wait.took_us, wait.read_slot = 0, b""
        return took_us

    def end(self, turn: object, error: BaseException | None) -> None:
        """See `WaitListener.end`."""
        wait = self._by_turn.pop(turn, None) or _Wait()
        slot = min(wait.slots, default=wait.read_slot)
        if wait.took_us < _ROW_US_MIN or not slot:
            return
        if error is None and not wait.read_slot:
            self._before_write_us[slot] = wait.took_us
        else:
            self._add_row(
                slot, wait.took_us, error if isinstance(error, Unavailable | asyncio.CancelledError) else None
            )

    def _waits_for(self, slots: Collection[bytes]) -> list[_Wait]:
        waits = [wait for wait in self._by_turn.values() if wait.took_us]
        return [wait for wait in waits if not wait.slots or not wait.slots.isdisjoint(slots)]
