"""Tells when a node whose clock was ahead may start again with the right time.

A running node's time never goes back, because its timers rely on that. So it stands still after the machine's clock was
corrected. A new start ends that, but must not let the node contradict a promise or vote (§16).
"""

import time

from quorumcache.core.model import stamp_time
from quorumcache.net.dialing.reachability import quorum_margin
from quorumcache.net.statuses import survey
from quorumcache.node.running import RunningNode


class ClockJump:
    """Watches the clock of `running`."""

    def __init__(self, running: RunningNode) -> None:
        self._running = running
        self._right_at_s = time.monotonic()

    async def may_restart(self) -> bool:
        """Return whether the node's time stands still, and a restart is safe now. Call this regularly."""
        configuration = self._running.configuration
        # While its clock was ahead, the node forgot votes too early. After this time, their ballots have expired (§17).
        expiry_us = 3 * configuration.op_time_us + 6 * configuration.max_skew_us
        if self._running.clock_ahead_us() <= expiry_us:  # A shorter standstill ends sooner than a recovery.
            self._right_at_s = time.monotonic()
        if time.monotonic() - self._right_at_s < expiry_us / 1e6:
            return False
        return await self._are_peers_ready() and self._latest_promise_us() <= self._floor_of_a_start_us()

    async def _are_peers_ready(self) -> bool:
        """Return whether q peers confirm the machine's clock, and could give the node its entries again."""
        configuration = self._running.configuration
        index = self._running.node.index
        reports = await survey(configuration, timeout_s=2.0)
        unfit = {
            x.node.index
            for x in reports
            if x.status is None or x.status.get("not_ready") or abs(x.clock_offset_us) > configuration.max_skew_us
        }
        return self._running.membership.is_serving and quorum_margin(configuration, unfit | {index}, index) >= 0

    def _latest_promise_us(self) -> int:
        slots = self._running.node.slots
        votes = [stamp_time(each.promised) for _, each in slots.instances.items()]
        promises = [promise.header.time_us for promise in slots.promises]
        return max(slots.floors.max_us, slots.floors.register_barrier_us, *promises, *votes)

    def _floor_of_a_start_us(self) -> int:
        return self._running.configuration.first_floor_us(time.time_ns() // 1000)
