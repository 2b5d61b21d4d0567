"""Keeps a node from forgetting a deletion that its peers have not seen yet.

A peer that missed the deletion of a compare-and-set (*exact*) key would keep the old value. So for each peer and
partition of the keys (*shard*), the node remembers up to which time both have the same exact entries. It forgets only
entries that are older than this *agreement*. upkeep/exact/repair.py finds these times (§17, obsolete entries, rule 7).
"""

from quorumcache.core.quorum import reached_by


class Agreement:
    """The result of the latest comparison of each shard with each peer, in one epoch. Storage does not keep it."""

    __slots__ = ("_confirmed_us", "_lenient", "_open_us")

    def __init__(self, *, has_quotas: bool = False) -> None:
        # Each of these maps a shard, and then a peer.
        self._open_us: dict[int, dict[int, int]] = {}
        self._confirmed_us: dict[int, dict[int, int]] = {}
        self._lenient = Agreement() if has_quotas else None

    @property
    def beside_quotas(self) -> Agreement:
        """The agreement without the namespaces at their quotas, which may differ for ever."""
        return self._lenient or self

    def begin(self, shard: int, peer: int, until_us: int) -> None:
        """Begin a comparison that reaches `until_us`, unless it finds a difference."""
        self._open_us.setdefault(shard, {})[peer] = until_us
        if self._lenient is not None:
            self._lenient.begin(shard, peer, until_us)

    def differ(self, shard: int, peer: int, time_us: int, *, is_at_quota: bool) -> None:
        """Note that one of the two nodes has yet to fetch an entry of `time_us` from the other."""
        times_us = self._open_us[shard]
        times_us[peer] = min(times_us[peer], time_us - 1)
        if self._lenient is not None and not is_at_quota:
            self._lenient.differ(shard, peer, time_us, is_at_quota=False)

    def confirm(self, shard: int, peer: int) -> None:
        """Let a finished comparison count."""
        self._confirmed_us.setdefault(shard, {})[peer] = self._open_us[shard].pop(peer)
        if self._lenient is not None:
            self._lenient.confirm(shard, peer)

    def stored_late(self, shard: int, time_us: int) -> None:
        """Note that this node has stored an entry of `time_us`, which no comparison so far has covered."""
        for times_us in (self._open_us.get(shard, {}), self._confirmed_us.get(shard, {})):
            for peer, until_us in times_us.items():
                times_us[peer] = min(until_us, time_us - 1)
        if self._lenient is not None:
            self._lenient.stored_late(shard, time_us)

    def reached_us(self, shard: int, count: int) -> int:
        """Return the time up to which `count` peers agree with this node, or 0."""
        return reached_by(count, self._confirmed_us.get(shard, {}).values())
