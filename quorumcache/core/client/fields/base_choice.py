"""The rules by which a full read chooses a key's base from the nodes' views, or accepts a miss (§6, read)."""

from collections.abc import Collection

from quorumcache.core.client.fields.views import NO_RANK, KeyView
from quorumcache.core.client.outcome import is_gone
from quorumcache.core.client.read.vote import plain_vouchers
from quorumcache.core.model import Entry, stamp_time
from quorumcache.core.quorum import nth_lowest


def highest_good_base(views: Collection[KeyView], q: int, cluster_us: int) -> Entry | None:
    """Return the highest base that is the latest entry of some good set, or None.

    A base qualifies if q views have either a base up to its rank, or no base and a floor below its generation.
    For a base that has ended, any floor will do, because the result is a miss either way.
    """
    best: Entry | None = None
    best_rank = NO_RANK
    empty = [view for view in views if view.base is None]
    for view in views:
        if view.base is None or view.rank <= best_rank:
            continue
        time_us = stamp_time(view.generation)
        has_ended = is_gone(view.base.header, cluster_us)
        holders = sum(other.rank <= view.rank for other in views if other.base is not None)
        behind = sum(other.floor_us < time_us for other in empty)
        reaped = sum(other.floor_us >= time_us and not other.is_unknown for other in empty) if has_ended else 0
        if holders + behind + reaped >= q:
            best = view.base
            best_rank = view.rank
    return best


def miss_vouchers(views: Collection[KeyView], q: int) -> int:
    """Return how many of `views` vouch that the key is absent."""
    absent = [(view.floor_us, view.is_unknown) for view in views if view.base is None]
    if not absent:
        return 0
    shown_us = max((stamp_time(entry.stamp) for view in views for entry in view.entries()), default=0)
    return plain_vouchers(absent, shown_us, q)


def generation_bound_us(views: Collection[KeyView], q: int) -> int | None:
    """Return a time such that no later generation was complete when the read began. None with fewer than q views.

    Each view gives the time of its generation, or its floor if it has no base. The result is the q-th lowest.
    """
    return nth_lowest([view.floor_us if view.base is None else stamp_time(view.generation) for view in views], q)
