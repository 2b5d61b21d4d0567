"""Cluster time: a client's clock, shifted to the median of the nodes' clocks (§4, write 1)."""

from typing import Final

from quorumcache.core.quorum import median_of

#: The least distance between the times of a write and of the entry that it is known to follow. The microsecond between
#: them is left for a fill, which has to lose against this write (§4, write 7).
STAMP_STEP_US: Final = 2


class ClusterClock:
    """Turns the client's own clock into cluster time.

    It adds `guess_us` to that clock until `q` nodes have reported theirs. Only `restart` can make the result run
    backwards.

    A reply that has waited, as during a pause of the client, looks like a clock that is behind. So a report that lowers
    a node's offset by more than `late_us` counts only as far as a later request proves it.
    """

    __slots__ = ("_doubts", "_inherited_us", "_last_us", "_late_us", "_offsets", "_q", "is_known", "offset_us")

    def __init__(self, q: int, guess_us: int, late_us: int = 1 << 62) -> None:
        self._q = q
        self._late_us = late_us
        #: Node -> when such a report came, and the id of the client's last request at that time.
        self._doubts: dict[int, tuple[int, int]] = {}
        #: Whether q nodes have reported their clocks.
        self.is_known = False
        self._offsets: dict[int, int] = {}
        #: The offset that the nodes of an earlier epoch have reported, if any.
        self._inherited_us: int | None = None
        self._last_us = 0
        #: Cluster time minus the client's clock, as of the last report.
        self.offset_us = guess_us

    def inherit(self, earlier: ClusterClock) -> None:
        """Judge the first reports by the clock of the previous epoch. They may have waited too."""
        self._inherited_us = earlier.offset_us if earlier.is_known else earlier._inherited_us

    def report(self, node: int, clock_us: int, now_us: int, request_id: int = 0, last_id: int = 0) -> None:
        """Note the clock of `node`, received at `now_us` on the client's clock.

        `request_id` is the id of the request that the node answers, and `last_id` that of the client's last request.
        """
        offset = clock_us - now_us
        before = self._offsets.get(node)
        if before is not None and -500 < offset - before < 500:
            return  # This runs for each reply, and half a millisecond does not matter.
        is_far_behind = self._inherited_us is not None and offset < self._inherited_us - 2 * self._late_us
        if before is None and is_far_behind:
            before = self._inherited_us  # No correct clock is that far behind the median.
        if before is not None and offset < before - self._late_us:
            since_us, since_id = self._doubts.get(node, (now_us, 0))
            is_later = 0 < since_id < request_id <= last_id
            if is_later or not since_id:
                self._doubts[node] = now_us, last_id
            # The node has read its clock after `since_us`, so its offset cannot be above this.
            offset = min(before, clock_us - since_us) if is_later else before
        self._offsets[node] = offset
        if len(self._offsets) >= self._q:
            self.is_known = True
            self.offset_us = median_of(self._offsets.values())

    def restart(self, now_us: int, beyond_us: int) -> bool:
        """Reset cluster time if a wrong guess has put it more than `beyond_us` ahead. Return whether it was reset.

        Times can repeat after a reset, so the caller has to draw a new nonce for its stamps.
        """
        if not self.is_known or self._last_us <= now_us + self.offset_us + beyond_us:
            return False
        self._last_us = 0
        return True

    def time_us(self, now_us: int) -> int:
        """Return the cluster time that matches `now_us` on the client's clock."""
        time_us = max(now_us + self.offset_us, self._last_us)
        self._last_us = time_us
        return time_us

    def next_us(self, now_us: int) -> int:
        """Return a cluster time for a stamp. It is above all times that this clock has returned."""
        self._last_us = max(now_us + self.offset_us, self._last_us + STAMP_STEP_US)
        return self._last_us
