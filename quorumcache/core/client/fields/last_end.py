"""Decides whether a field whose commit was sent may be written again, in another generation (§6, writer 8).

If the field was complete, f+1 correct nodes have confirmed it. Each of them still has its generation, or names an end,
or says that it cannot tell. So q other answers prove that the field was never complete.
"""

from collections.abc import Collection
from enum import Enum, auto

from quorumcache.core.client.fields.views import KeyView
from quorumcache.core.model import stamp_time


class Fate(Enum):
    """The way in which a generation has ended, as far as the nodes can tell."""

    #: It has lost a race of creators, and none of its fields was complete.
    LOST = auto()
    #: It, or a later one, was deleted or has expired.
    ENDED = auto()
    #: Too many nodes cannot tell.
    FORGOTTEN = auto()
    #: Further answers may tell.
    OPEN = auto()


def fate_of(generation: bytes, views: Collection[KeyView], q: int, f: int) -> Fate:
    """Return what `views` of a key's base prove about its `generation`."""
    time_us = stamp_time(generation)
    without_end = [view for view in views if view.ended_us < time_us]
    if len(views) - len(without_end) > f:
        return Fate.ENDED
    sure = [view for view in without_end if view.forgotten_us < time_us]
    if sum(view.generation != generation for view in sure) >= q:
        return Fate.LOST
    is_hopeless = len(without_end) - len(sure) >= q
    return Fate.FORGOTTEN if is_hopeless else Fate.OPEN
