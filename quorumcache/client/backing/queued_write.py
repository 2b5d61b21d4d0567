"""A write of the queue, and what this process knows about it."""

from quorumcache.client.backing.order import UNRANKED
from quorumcache.client.backing.queue import Queued


class QueuedWrite:
    """A queued write. `in_cache` is whether the cache has it, or None while the cache is being updated."""

    __slots__ = (
        "attempts",
        "in_cache",
        "is_replayed",
        "not_before_s",
        "queued",
        "rank",
        "renewed_s",
        "saved_before",
        "since_s",
    )

    def __init__(self, queued: Queued, *, in_cache: bool | None) -> None:
        self.queued = queued
        self.in_cache = in_cache
        #: Whether the write came from a file or a dead letter, so that later writes may have been saved long ago.
        self.is_replayed = False
        self.rank = UNRANKED
        self.since_s = self.renewed_s = 0.0
        #: How often the write has failed alone.
        self.attempts = 0
        #: How many writes the flusher had saved when this write last failed.
        self.saved_before = 0
        #: The earliest time of the next attempt.
        self.not_before_s = 0.0
