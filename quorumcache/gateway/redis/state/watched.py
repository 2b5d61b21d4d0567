"""The keys that one session has named in WATCH, and whether they have changed."""

import asyncio
from typing import Final

from quorumcache.core.model import digest_of, header_is_mark, header_metadata
from quorumcache.driver.runtime.clock import now_us
from quorumcache.redis_store.records import Record

#: Stands for the version of a watched key that has changed already.
CHANGED: Final = b"changed"
#: Precedes the tombstone of a watched key that is missing. No version begins like this.
_MISSING: Final = b"missing: " * 2
#: Nodes keep a tombstone for more than three op_times (§17), and a read takes at most one.
_MEMORY_OP_TIMES: Final = 2

#: The number of a database, and a key.
type Place = tuple[int, bytes]


class Watched:
    """A missing key that comes and goes leaves only a tombstone. So it has to be read before the nodes forget that."""

    def __init__(self) -> None:
        #: The version of each key when it was watched.
        self.versions: dict[Place, bytes] = {}
        #: When all missing keys were last read.
        self.seen_us = 0
        #: Begins the next such read.
        self.timer: asyncio.TimerHandle | None = None

    @property
    def missing(self) -> list[Place]:
        """The keys that were missing, and are not known to have changed."""
        return [place for place, version in self.versions.items() if version.startswith(_MISSING)]

    def end(self) -> None:
        """Read the missing keys no more."""
        if self.timer is not None:
            self.timer.cancel()
            self.timer = None

    def has_changed(self, place: Place, now: Record, op_time_us: int) -> bool:
        """Return whether a key may have been written since its WATCH."""
        watched = self.versions[place]
        if _version_of(now) or not watched.startswith(_MISSING):
            return _version_of(now) != watched
        if now_us() - self.seen_us > _MEMORY_OP_TIMES * op_time_us:
            return True
        before = watched.removeprefix(_MISSING)
        if now.tombstone in (b"", before):
            return False
        # WATCH may have met the mark of a deletion, whose release has stored the tombstone since.
        return not (before and header_is_mark(before) and header_metadata(now.tombstone).startswith(digest_of(before)))

    def move(self, old: bytes, new: bytes) -> None:
        """Note that a value has got another version without a change."""
        self.versions.update({place: new for place, version in self.versions.items() if version == old})


def version_without_data(record: Record) -> bytes:
    """Return what WATCH remembers of a key whose exact slot is empty."""
    return _version_of(record) or _MISSING + record.tombstone


def _version_of(record: Record) -> bytes:
    return record.version + record.outside.encode()
