"""Decides which steps may use the reserve of full nodes (docs/internals/redis-storage.md).

A node sees only single writes. To it, a removal from a collection looks like growth: an edit in the root, a new page or
a mark. So after a refusal, a step states in its salts what it does as a whole. That is its *plea* (core/model.py).
"""

import time
from collections import OrderedDict
from collections.abc import Iterable
from typing import Final

from quorumcache.core.model import DRAINS, SHRINKS
from quorumcache.redis_store.executor.admission import KEY_COST_BYTES
from quorumcache.redis_store.keyspace.view import View
from quorumcache.redis_store.records import STRING, Record, id_in, kind_of, size_of

#: After nodes have refused a command that drains, such commands plead at once for this time.
_SHORTAGE_S: Final = 30.0
#: A gateway remembers the refusals of so many keys.
_REFUSED_MAX: Final = 4096
#: A step with more new pages does not wait. It may never fit, and would keep smaller steps from the reserve.
_WAITING_PAGES_MAX: Final = 16


class Shortage:
    """Remembers that the nodes were full a moment ago."""

    def __init__(self) -> None:
        self._end_s = 0.0
        #: A slot -> until when it counts as refused.
        self._refused: OrderedDict[bytes, float] = OrderedDict()

    def note(self, slots: Iterable[bytes], *, only_drains: bool) -> None:
        """Note that full nodes have refused a batch that writes `slots`."""
        end_s = time.monotonic() + _SHORTAGE_S
        if only_drains:
            self._end_s = end_s
        for slot in slots:
            self._refused[slot] = end_s
            self._refused.move_to_end(slot)
        while len(self._refused) > _REFUSED_MAX:
            self._refused.popitem(last=False)

    def has_hit(self, slots: Iterable[bytes]) -> bool:
        """Return whether a write of one of `slots` was refused a moment ago."""
        return bool(self._refused) and any(self._refused.get(slot, 0.0) > time.monotonic() for slot in slots)

    @property
    def is_recent(self) -> bool:
        """Whether they probably still are full."""
        return bool(self._end_s) and time.monotonic() < self._end_s


def plea_of(view: View, *, only_drains: bool) -> bytes:
    """Return the plea of a complete view, or no bytes. `only_drains` says that Redis never refuses its commands.

    A step that takes items out of a collection drains too, as a worker's script does when it takes a job and locks it.
    """
    before = view.snapshot.roots
    growth = {slot: _bytes_of(record) - _bytes_of(before[slot]) for slot, record in view.roots.items()}
    if sum(growth.values()) < 0:
        return SHRINKS
    takes_items = any(size < 0 and kind_of(before[slot]) != STRING for slot, size in growth.items())
    return DRAINS if only_drains or takes_items else b""


def may_plead(view: View, *, only_drains: bool) -> bool:
    """Return whether the next run of a refused view may have a plea. Edits of pages hide what they free."""
    return bool(plea_of(view, only_drains=only_drains)) or any(id_in(view.snapshot.roots[slot]) for slot in view.roots)


def is_worth_waiting(view: View) -> bool:
    """Return whether a refused view should wait, with its keys held, for replaced pages and tombstones to go."""
    return len(view.new_pages()) <= _WAITING_PAGES_MAX


def _bytes_of(record: Record) -> int:
    return 0 if record.data is None else KEY_COST_BYTES + size_of(record)
