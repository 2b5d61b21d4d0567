"""Lets the calls of a backend fail at once while the nodes are known to be silent.

After a call that failed or was slow, a task reads a few keys. If no group answers, the nodes count as silent until one
does. So no request of the site has to find out when they are back. In doubt, the task also reads the site's latest
keys, because a liar may be honest about keys without a value.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections import deque
from contextlib import suppress
from typing import Final

from quorumcache.core.client.outcome import UNAVAILABLE, Failed, Found, Missed, Outcome
from quorumcache.driver.namespace.operations import Operations
from quorumcache.driver.runtime.call_queue import unrefused
from quorumcache.driver.runtime.process import this_process
from quorumcache.driver.runtime.requests import ReadEntry
from quorumcache.errors import Unavailable

#: A call that takes this long begins a probe, even if it ends without an error.
SLOW_CALL_S: Final = 1.0
PROBE_PAUSE_S: Final = 0.25
#: Several keys, so that one silent group of a large cluster does not stop the calls to the others.
_PROBE_KEYS: Final = tuple(b"quorumcache:probe:%d" % number for number in range(16))
RECENT_KEYS_MAX: Final = 32

_log = logging.getLogger("quorumcache.frameworks")


class NodesSilent(Unavailable):
    """The error of a call that was not sent."""


class Outage:
    """Knows whether the nodes of a namespace are silent. Any thread may ask."""

    def __init__(self, space: Operations) -> None:
        self._space = space.with_settings(attempts=1)
        #: Gives each read its `op_time`. The site's `timeout` is meant for one call, and not for many large values.
        self._patient = self._space.with_settings(timeout=math.inf)
        #: The process that runs a probe, and the one that has found silence. A forked one has to look for itself.
        self._probing_in: int | None = None
        self._silent_in: int | None = None
        #: Whether reads that were sent would end as uncertain misses, and not with an error.
        self.are_reads_missing = False
        #: The keys that the program has read last, with or without success.
        self.recent_keys: deque[bytes] = deque(maxlen=RECENT_KEYS_MAX)
        #: The slots for which the last probe had no quorum. The recent keys may all be missing ones.
        self._failed: list[bytes] = []

    @property
    def is_on(self) -> bool:
        """Whether the nodes count as silent."""
        return self._silent_in is not None and self._silent_in == this_process()

    async def probe(self) -> None:
        """Return when the nodes answer, or at once if another probe runs. This belongs in the client's loop."""
        if self._probing_in == this_process():
            return
        self._probing_in = this_process()
        try:
            with unrefused():  # Overload is no silence.
                while await self._are_silent():
                    if not self.is_on:
                        _log.warning("too few nodes answer, so calls fail at once: check `quorumcache status`")
                    self._silent_in = this_process()
                    await asyncio.sleep(PROBE_PAUSE_S)
            if self.is_on:
                _log.warning("the nodes answer again")
        finally:
            self._probing_in = self._silent_in = None
            self._failed = []

    async def _is_all_well(self) -> bool:
        """Return whether no node is away, and a quorum answers. This reads no values, because they may be large.

        Raises Unavailable if even these reads miss the site's `timeout`.
        """
        space = self._space
        reads = [ReadEntry(space.slot(key), is_probe=True) for key in _PROBE_KEYS]
        if space.engine.unreachable:
            return False
        with suppress(TimeoutError):
            async with asyncio.timeout(SLOW_CALL_S if space.settings.timeout is None else None):
                return not all(map(self._lacks_quorum, await space.run_many(reads, is_write=False)))
        return False

    async def _are_silent(self) -> bool:
        space = self._patient
        try:
            if await self._is_all_well():
                return False
            slots = list(dict.fromkeys([*self._failed, *map(space.slot, (*_PROBE_KEYS, *self.recent_keys.copy()))]))
            outcomes = await space.run_many([ReadEntry(slot, is_probe=True) for slot in slots], is_write=False)
        except Unavailable:
            self.are_reads_missing = False
            return True
        self.are_reads_missing = all(map(self._counts_as_miss, outcomes))
        self._failed = [slot for slot, each in zip(slots, outcomes, strict=True) if self._lacks_quorum(each)]
        del self._failed[RECENT_KEYS_MAX:]
        by_group: dict[tuple[int, ...], list[Outcome]] = {}
        for slot, outcome in zip(slots, outcomes, strict=True):
            by_group.setdefault(space.configuration.group_of(slot).members, []).append(outcome)
        return all(self._is_silent(members, each) for members, each in by_group.items())

    def _is_silent(self, members: tuple[int, ...], outcomes: list[Outcome]) -> bool:
        """Return whether a group answers no read, or only reads of missing keys while one of its nodes is away."""
        nodes, away = self._space.configuration.nodes, self._space.engine.unreachable
        shows_no_value = Found not in map(type, outcomes) and any(nodes[index].name in away for index in members)
        # An uncertain miss is not enough here: one node may have evicted that key, and all other calls work.
        has_failure = any(type(each) is Failed and each.kind == UNAVAILABLE for each in outcomes)
        return (shows_no_value and has_failure) or all(map(self._lacks_quorum, outcomes))

    def _counts_as_miss(self, outcome: Outcome) -> bool:
        return type(outcome) is Missed and not self._space.settings.strict

    def _lacks_quorum(self, outcome: Outcome) -> bool:
        if type(outcome) is Missed:
            return outcome.vouchers < self._space.configuration.q and not self._space.is_primary
        return type(outcome) is Failed and outcome.kind == UNAVAILABLE
