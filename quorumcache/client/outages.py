"""The judge of outages. Backends, loaders and the database classes ask it, so that they do not wait for silent nodes.

After a call that failed or was slow, a task reads a few keys. If no group answers, the nodes count as silent until one
does. So no request of the site has to find out when they are back. In doubt, the task also reads the site's latest
keys, because a liar may be honest about keys without a value.
"""

import asyncio
import logging
import math
import time
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

from quorumcache.core.client.outcome import UNAVAILABLE, Failed, Found, Missed, Outcome
from quorumcache.driver.flow.call_queue import unrefused
from quorumcache.driver.namespace.encoding import is_stand_in
from quorumcache.driver.namespace.operations import Operations
from quorumcache.driver.runtime.outage import RECENT_KEYS_MAX, Outage
from quorumcache.driver.runtime.outcomes import has_format_changed
from quorumcache.driver.runtime.requests import ReadEntry
from quorumcache.driver.scopes.scope import context_without_scope
from quorumcache.errors import DeadlineExceeded, Misuse, Unavailable

#: A call that takes this long begins a probe, even if it ends without an error.
SLOW_CALL_S: Final = 1.0
PROBE_PAUSE_S: Final = 0.25
#: An async call that skips the nodes takes this long. Otherwise a retry loop would block its event loop and the probe.
REFUSAL_S: Final = 0.005
#: Several keys, so that one silent group of a large cluster does not stop the calls to the others.
_PROBE_KEYS: Final = tuple(b"quorumcache:probe:%d" % number for number in range(16))
#: A probe keeps its client alive. So it ends if no call has asked for so long, unless it serves a backend.
IDLE_S_MAX: Final = 60.0


class NodesSilent(DeadlineExceeded):
    """The error of a call that was not sent, because it would have run out of time."""


def outage_of(space: Operations) -> Outage:
    """Return the verdict for the namespace of `space`. All clients of a connection share it."""
    return space.main.connection.outages[space.namespace]


def check_nodes(space: Operations, slots: Iterable[bytes] = ()) -> None:
    """Raise NodesSilent during an outage. `slots` are those that the caller wants to read."""
    outage = outage_of(space)
    outage.recent_slots.extend(slots)
    if outage.is_on:
        outage.last_asked_s = time.monotonic()
        space.engine.statistics.calls.unsent[space.namespace] += 1
        raise NodesSilent("too few nodes have answered lately, so nothing was sent: check `quorumcache status`")


def is_in_doubt(space: Operations) -> bool:
    """Return whether a call has got no answer, and the probe has had none since. This belongs in the client's loop."""
    return space.engine.chores.running(outage_of(space)) is not None


def note_failure(space: Operations) -> None:
    """Record that a call got no answer in time. That limits the loaders, and begins a probe unless one runs."""
    main = space.main
    main.connection.loader_limit.note_outage()
    if outage_of(space).is_on:
        return
    if space is main:
        begin_probe(main)
        return
    with suppress(Misuse):  # The client is closed.
        space.spawn(begin_probe_in_loop(main))


def begin_probe(space: Operations, *, for_backend: bool = False) -> None:
    """Find out in the background whether the nodes are silent. This belongs in the client's loop."""
    if not (engine := space.engine).closed:
        start = engine.chores.start
        context_without_scope().run(start, outage_of(space), lambda _: OutageProbe(space, for_backend).run())


async def begin_probe_in_loop(space: Operations, *, for_backend: bool = False) -> None:
    """Do `begin_probe` as a coroutine, which another thread can give to the client's loop."""
    begin_probe(space, for_backend=for_backend)


class OutageProbe:
    """Reads a few keys until the nodes answer, and keeps the verdict up to date.

    All calls of a backend have one `timeout`, so slower nodes count as silent. The calls of a client may each have
    another, so only `op_time` counts there.
    """

    def __init__(self, space: Operations, for_backend: bool = False) -> None:
        self._outage = outage_of(space)
        self._for_backend = for_backend
        #: Gives each read its `op_time`. The site's `timeout` is meant for one call, and not for many large values.
        self._patient = space.with_settings(attempts=1, timeout=math.inf)
        self._has_timeout = for_backend and space.settings.timeout is not None
        self._space = space.with_settings(attempts=1) if self._has_timeout else self._patient
        self._log = logging.getLogger("quorumcache.frameworks" if for_backend else "quorumcache.client")
        #: The slots for which the last round had no quorum. The recent keys may all be missing ones.
        self._failed: list[bytes] = []

    async def run(self) -> None:
        """Return when the nodes answer, or when no call needs the verdict."""
        outage = self._outage
        outage.last_asked_s = time.monotonic()
        try:
            with unrefused():  # Overload is no silence.
                while self._is_needed:
                    next_round_s = time.monotonic() + PROBE_PAUSE_S
                    if not await self._are_silent():
                        if outage.is_on:
                            self._log.warning("the nodes answer again")
                        return
                    if not outage.is_on:
                        self._log.warning("too few nodes answer, so calls fail at once: check `quorumcache status`")
                    outage.confirm()
                    await asyncio.sleep(max(0.0, next_round_s - time.monotonic()))
        finally:
            outage.end()

    @property
    def _is_needed(self) -> bool:
        if outage_of(self._space) is not self._outage:  # The connection has started afresh.
            return False
        is_asked = time.monotonic() < self._outage.last_asked_s + IDLE_S_MAX
        # If nodes refuse connections, a read fails at once anyway, and notices their return sooner than a probe.
        return self._for_backend or (is_asked and not self._space.engine.is_lost)

    async def _is_all_well(self) -> bool:
        """Return whether no node is away, and a quorum answers. This reads no values, because they may be large.

        Raises Unavailable if each of these reads misses the site's `timeout`.
        """
        space = self._space
        if space.engine.unreachable and not self._has_timeout:
            return False
        with suppress(TimeoutError):
            async with asyncio.timeout(None if self._has_timeout else SLOW_CALL_S):
                ends = await asyncio.gather(*map(self._read_in_time, _PROBE_KEYS))
                if not (outcomes := [end for end in ends if end is not None]):
                    raise Unavailable("no group has answered in time")
                return not space.engine.unreachable and not all(map(self._lacks_quorum, outcomes))
        return False

    async def _read_in_time(self, key: bytes) -> Outcome | None:
        """Return None if the read misses the `timeout`. Each read is a call, so one hung group fails only its own."""
        try:
            (outcome,) = await self._space.run_many([ReadEntry(self._space.slot(key), is_probe=True)], is_write=False)
        except Unavailable:
            return None
        return outcome

    async def _are_silent(self) -> bool:
        space = self._patient
        try:
            if await self._is_all_well():
                return False
            keys = *_PROBE_KEYS, *self._outage.recent_keys.copy()
            recent = [slot for slot in self._outage.recent_slots.copy() if not is_stand_in(slot)]
            slots = list(dict.fromkeys([*self._failed, *map(space.slot, keys), *recent]))
            outcomes = await space.run_many([ReadEntry(slot, is_probe=True) for slot in slots], is_write=False)
        except Unavailable:
            self._outage.are_reads_missing = False
            return True
        self._outage.are_reads_missing = all(map(self._counts_as_miss, outcomes))
        self._failed = [slot for slot, each in zip(slots, outcomes, strict=True) if self._lacks_quorum(each)]
        del self._failed[RECENT_KEYS_MAX:]
        by_group: dict[tuple[int, ...], list[Outcome]] = {}
        for slot, outcome in zip(slots, outcomes, strict=True):
            if not has_format_changed(outcome):  # Such a read was not sent.
                by_group.setdefault(space.configuration.group_of(slot).members, []).append(outcome)
        return all(self._is_silent(members, each) for members, each in by_group.items())

    def _is_silent(self, members: tuple[int, ...], outcomes: list[Outcome]) -> bool:
        """Return whether a group answers no read, or only reads of missing keys while one of its nodes is away."""
        nodes = self._space.configuration.nodes
        away = self._space.engine.unreachable
        shows_no_value = Found not in map(type, outcomes) and any(nodes[index].name in away for index in members)
        # An uncertain miss is not enough here: one node may have evicted that key, and all other calls work.
        has_failure = any(type(each) is Failed and each.kind == UNAVAILABLE for each in outcomes)
        return (shows_no_value and has_failure) or all(map(self._lacks_quorum, outcomes))

    def _counts_as_miss(self, outcome: Outcome) -> bool:
        return type(outcome) is Missed and not self._space.is_strict

    def _lacks_quorum(self, outcome: Outcome) -> bool:
        if type(outcome) is Missed:
            return outcome.vouchers < self._space.configuration.q and not self._space.is_primary
        return type(outcome) is Failed and outcome.kind == UNAVAILABLE
