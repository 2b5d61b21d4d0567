"""Remembers what each thread or task has just read. The copy may change before the edit that is made from that."""

import asyncio
import threading
import time
from collections.abc import Sequence
from typing import Final, NamedTuple
from weakref import WeakKeyDictionary

from msgspec.structs import replace

from quorumcache.client.outbox.changes import Edit, Pending, Target
from quorumcache.client.outbox.copy import Parts, base_in

#: An older read may belong to an earlier request of the same thread, so that its value would cause a false conflict.
READ_S_MAX: Final = 1.0
READS_MAX: Final = 64


class _Read(NamedTuple):
    parts: Parts
    time_s: float
    #: The fields that the caller has changed since the read.
    changed: set[bytes]


class LastReads:
    """The last reads of one thread or task, by key."""

    def __init__(self) -> None:
        self._reads: dict[Target, _Read] = {}

    def note(self, target: Target, parts: Parts) -> None:
        """Remember a read, and forget the old ones."""
        reads, now_s = self._reads, time.monotonic()
        reads.pop(target, None)
        while reads and (len(reads) >= READS_MAX or next(iter(reads.values())).time_s < now_s - READ_S_MAX):
            del reads[next(iter(reads))]
        reads[target] = _Read(parts, now_s, set())

    def with_bases(self, changes: Sequence[Pending]) -> Sequence[Pending]:
        """Return the changes of one key. The first change of a value after its read gets that value as its base."""
        read = self._reads.get(changes[0].target) if changes else None
        if read is None or read.time_s < time.monotonic() - READ_S_MAX:
            return changes
        based = [x if x.field in read.changed else replace(x, edit=Edit(base_in(read.parts, x.field))) for x in changes]
        read.changed.update(change.field for change in changes)
        return based


class Callers:
    """The threads and tasks that use an outbox."""

    def __init__(self) -> None:
        self._reads: WeakKeyDictionary[object, LastReads] = WeakKeyDictionary()

    def own_reads(self) -> LastReads:
        """Return the reads of the running task, or else of the running thread."""
        caller = (asyncio._get_running_loop() and asyncio.current_task()) or threading.current_thread()
        return self._reads.get(caller) or self._reads.setdefault(caller, LastReads())
