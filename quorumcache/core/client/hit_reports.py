"""Reports cache hits to the nodes that a read has left out.

A fast read asks only 2f+1 of a key's 3f+1 nodes. The others (the *reserve*) would take the key for unused, and evict
it. So the client tells those nodes in batches which keys it has read (§4, read 1h).
"""

from collections.abc import Iterator
from itertools import batched
from typing import Final

from quorumcache.core import messages as m
from quorumcache.core.config import Configuration

#: Uses wait until there are this many, or for op_time divided by `_WAIT_PART`. They leave with the next read.
USES_MAX: Final = 256
_WAIT_PART: Final = 5


class HitReports:
    """The hits of one client that some nodes have not seen."""

    __slots__ = ("_configuration", "_count", "_slots", "due_us")

    def __init__(self, configuration: Configuration) -> None:
        self._configuration = configuration
        self._slots: dict[tuple[int, ...], list[bytes]] = {}
        self._count = 0
        #: Call `take` with the first read after this time.
        self.due_us = 0

    def note(self, reserve: tuple[int, ...], slots: list[bytes]) -> None:
        """Note that the client has found `slots` without asking the nodes in `reserve`."""
        self._slots.setdefault(reserve, []).extend(slots)
        self._count += len(slots)
        if self._count >= USES_MAX:
            self.due_us = 0

    def take(self, now_us: int) -> Iterator[tuple[tuple[int, ...], list[bytes]]]:
        """Yield nodes, and the slots of one read for them. Exact keys are left out, because nodes evict none."""
        waiting = self._slots
        self._slots = {}
        self._count = 0
        self.due_us = now_us + self._configuration.op_time_us // _WAIT_PART
        exact = tuple(self._configuration.exact_prefixes)
        for reserve, slots in waiting.items():
            plain = [slot for slot in slots if not slot.startswith(exact)]
            for some in batched(plain, m.READ_SLOTS_MAX):
                yield reserve, list(some)
