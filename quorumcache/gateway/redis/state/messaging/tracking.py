"""CLIENT TRACKING: tells clients when to drop keys from their own caches. As in Redis, databases are not told apart."""

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Final

from quorumcache.core.model import KEY_BYTES_MAX

#: The limit of remembered reads of all clients. Beyond it, the oldest keys are invalidated.
TRACKED_MAX: Final = 1 << 18


@dataclass(eq=False)
class Tracker:
    """The options of one session's tracking. `send` takes the keys to drop, or None for all."""

    send: Callable[[list[bytes] | None], None]
    #: Any of "bcast", "optin", "optout" and "noloop".
    flags: frozenset[str]
    prefixes: tuple[bytes, ...]
    redirect: int
    #: Whether CLIENT CACHING makes an exception for the next command.
    has_exception: bool = False

    @property
    def wants_reads(self) -> bool:
        """Whether the client may cache the reply to its next command."""
        return "bcast" not in self.flags and ("optin" in self.flags) == self.has_exception


class Tracking:
    """Keeps which sessions have read which keys."""

    def __init__(self) -> None:
        #: By session id.
        self.trackers: dict[int, Tracker] = {}
        self._broadcast: set[int] = set()
        self._readers: OrderedDict[bytes, set[int]] = OrderedDict()
        self._count = 0
        self._timers: OrderedDict[bytes, asyncio.TimerHandle] = OrderedDict()

    def begin(self, session_id: int, tracker: Tracker) -> None:
        """Turn a session's tracking on."""
        self.trackers[session_id] = tracker
        if "bcast" in tracker.flags:
            self._broadcast.add(session_id)

    def end(self, session_id: int) -> None:
        """Turn a session's tracking off."""
        self._broadcast.discard(session_id)
        if self.trackers.pop(session_id, None) and not self.trackers:
            self.invalidate_all()

    def remember(self, session_id: int, keys: Iterable[bytes]) -> None:
        """Note that a session reads `keys`. It will hear of the next change of each."""
        for key in keys:
            if len(key) <= KEY_BYTES_MAX:
                readers = self._readers.setdefault(key, set())
                self._count += session_id not in readers
                readers.add(session_id)
        while self._count > TRACKED_MAX:
            self.invalidate(next(iter(self._readers)))

    def invalidate(self, key: bytes, writer_id: int = 0) -> None:
        """Report a change of `key`, which the session `writer_id` of this gateway may have made."""
        readers = self._readers.pop(key, set())
        self._count -= len(readers)
        readers.update(each for each in self._broadcast if key.startswith(self.trackers[each].prefixes))
        for session_id in readers:
            tracker = self.trackers.get(session_id)
            if tracker is not None and not (session_id == writer_id and "noloop" in tracker.flags):
                tracker.send([key])

    def invalidate_later(self, key: bytes, after_s: float) -> None:
        """Report a change of `key` after this time, unless an earlier report is planned."""
        if not self.trackers:
            return
        loop = asyncio.get_running_loop()
        planned = self._timers.get(key)
        if planned is not None and planned.when() <= loop.time() + after_s:
            return
        self._drop_timer(key)
        self._timers[key] = loop.call_later(max(after_s, 0.001), self._time_has_come, key)
        if len(self._timers) > TRACKED_MAX:
            self._time_has_come(next(iter(self._timers)))

    def _time_has_come(self, key: bytes) -> None:
        self._drop_timer(key)
        self.invalidate(key)

    def _drop_timer(self, key: bytes) -> None:
        if (timer := self._timers.pop(key, None)) is not None:
            timer.cancel()

    def invalidate_all(self) -> None:
        """Tell all clients to empty their caches."""
        self._readers.clear()
        while self._timers:
            self._timers.popitem()[1].cancel()
        self._count = 0
        for tracker in list(self.trackers.values()):
            tracker.send(None)
