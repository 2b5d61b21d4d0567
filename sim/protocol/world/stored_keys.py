"""Remembers which plain entries and generations a node has stored, so that checkers can excuse single keys."""

from typing import Final

from quorumcache.core.node.handlers.reports import time_at
from quorumcache.core.node.store.slots import Slots
from quorumcache.core.node.store.table import needs_reaping

#: For each key. An older time counts as never stored.
_TIMES_MAX: Final = 256


class StoredKeys:
    """The history of one node, through all its restarts."""

    def __init__(self) -> None:
        #: Slot -> the time of each entry or generation -> whether it was a tombstone, or had a time to live.
        self.times: dict[bytes, dict[int, bool]] = {}

    def note(self, slots: Slots) -> None:
        """Add the changes in the journal."""
        for slot in slots.journal.entries if slots.journal is not None else ():
            if slot in slots.current and slot == slots.place_of(slot):
                times = self.times.setdefault(slot, {})
                time_us = time_at(slots, slot)
                times[time_us] = times.get(time_us) or needs_reaping(slots.current[slot].header)
                if len(times) > _TIMES_MAX:
                    del times[next(iter(times))]

    def has_missed_or_ended(self, slot: bytes, time_us: int) -> bool:
        """Return whether the node never stored the entry or generation of `time_us`, or has stored its end."""
        times = self.times.get(slot, {})
        return time_us not in times or any(ends for each_us, ends in times.items() if each_us >= time_us)
