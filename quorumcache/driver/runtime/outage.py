"""A connection's verdict on whether the nodes of a namespace are silent. client/outages.py reaches it."""

import asyncio
import time
from collections import deque
from typing import Final

from quorumcache.driver.runtime.process import this_process

RECENT_KEYS_MAX: Final = 32
#: A verdict ends after this time unless its probe confirms it, because the probe's process may have stood still.
VERDICT_S_MAX: Final = 30.0


class Outage:
    """Any thread may ask. It does not refer to its connection, so that a dropped client ends at once."""

    def __init__(self) -> None:
        self.first_asked_s = time.monotonic()
        self.last_asked_s = self.first_asked_s
        #: Whether reads that were sent would end as uncertain misses, and not with an error.
        self.are_reads_missing = False
        #: The latest reads, with or without success. Backends know only their keys, and loaders their slots.
        self.recent_keys: deque[bytes] = deque(maxlen=RECENT_KEYS_MAX)
        self.recent_slots: deque[bytes] = deque(maxlen=RECENT_KEYS_MAX)
        #: The process and event loop of the probe that has found silence, and the end of its verdict.
        self._silence: tuple[int, asyncio.AbstractEventLoop, float] | None = None

    @property
    def is_on(self) -> bool:
        """Whether the nodes count as silent. That needs a running probe, which will notice their return."""
        if (silence := self._silence) is None:
            return False
        process, loop, end_s = silence
        has_probe = process == this_process() and loop.is_running()
        return has_probe and time.monotonic() < end_s

    def confirm(self) -> None:
        """Let the nodes count as silent. Only a probe calls this."""
        self._silence = this_process(), asyncio.get_running_loop(), time.monotonic() + VERDICT_S_MAX

    def end(self) -> None:
        """Let calls go to the nodes again."""
        self._silence = None
