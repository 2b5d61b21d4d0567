"""Keeps a node from forgetting old compare-and-set writes during a network partition, and just after it.

The partition may have interrupted a write that only this node can pass on. If the node forgot that write, the nodes
could disagree on its key, and no client could write the key any longer. So the node first gives background repair time
to pass the write on, unless the node is short of room. This only keeps keys available: no safety guarantee depends on
it (§17).
"""

from collections.abc import Iterable

from quorumcache.core.node.store.memory import Pool


class Isolation:
    """A node's contact with its groups. After a lapse of more than 2 `op_time_us`, it keeps all for `keep_us`."""

    __slots__ = ("_contact_us", "_full_until_us", "_keep_us", "_op_time_us", "returned_us")

    def __init__(self, op_time_us: int, keep_us: int) -> None:
        self._op_time_us = op_time_us
        self._keep_us = keep_us
        self._contact_us = 0  # 0 until anti-entropy runs.
        #: When the node was last back after it was down or cut off, or 0.
        self.returned_us = 0
        self._full_until_us = 0

    def take_over(self, other: Isolation) -> None:
        """Continue with the times of the previous epoch."""
        self._contact_us = other._contact_us
        self.returned_us = other.returned_us

    def contact(self, at_us: int) -> None:
        """Note that 2f peers in each of the node's groups have answered at `at_us` or later."""
        if self._has_lapsed(at_us):
            self.returned_us = at_us
        self._contact_us = max(self._contact_us, at_us)

    def lacks_room(self, now_us: int, pool: Pool | None = None) -> None:
        """Note that the node, or only `pool`, had no room for a write. It then forgets old entries, isolated or not."""
        if pool is None:
            self._full_until_us = now_us + self._keep_us
        else:
            pool.full_until_us = now_us + self._keep_us

    @property
    def has_peers(self) -> bool:
        """Whether anti-entropy has begun. It never does in a group of one node."""
        return self._contact_us > 0

    def is_full(self, now_us: int) -> bool:
        """Return whether the node has lately refused a write for lack of room."""
        return now_us < self._full_until_us

    def keeps_all(self, now_us: int, pools: Iterable[Pool]) -> bool:
        """Return whether the node should forget nothing in `pools` at present."""
        is_isolated = now_us < self.returned_us + self._keep_us or self._has_lapsed(now_us)
        return is_isolated and not self.is_full(now_us) and all(pool.full_until_us <= now_us for pool in pools)

    def _has_lapsed(self, now_us: int) -> bool:
        return 0 < self._contact_us < now_us - 2 * self._op_time_us
