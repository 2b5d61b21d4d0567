"""The keys and values that a mirror holds, with their bound and their expiry."""

import asyncio
import math
from collections.abc import Callable
from typing import Any, NamedTuple

from quorumcache.client.near_cache import ENTRY_BYTES
from quorumcache.driver.runtime.clock import now_us
from quorumcache.driver.values.arguments import Key
from quorumcache.errors import QuorumCacheError


class Held(NamedTuple):
    """The result of a read that found a key."""

    value: Any
    size: int
    #: Differs if the key has changed. It is never None, and no value of a user: 0 and False would compare equal.
    version: Any
    #: The `now_us` at which a plain or exact key expires. The watch reports the expiries of other keys.
    ends_us: float = math.inf


class Unreadable(NamedTuple):
    """Stands for a value that cannot be decoded or decrypted."""

    kind: type[QuorumCacheError]
    text: str


class Content:
    """Holds at most `bytes_max`, and calls `on_change` with each key that comes, goes or changes.

    Only the event loop changes it. Other threads may look up a key in `held`, or copy that dict.
    """

    def __init__(self, bytes_max: int, on_change: Callable[[Key], None]) -> None:
        self.held: dict[Key, Held] = {}
        self.bytes_max = bytes_max
        self._on_change = on_change
        self._bytes = 0
        self._expiries: dict[Key, asyncio.TimerHandle] = {}
        #: Is called at a key's expiry. It returns how many seconds the key may stay, for a read that confirms this.
        self.on_expiry: Callable[[Key], float] | None = None

    def put(self, key: Key, held: Held | None) -> bool:
        """Replace the key's value, or remove the key for None. If `held` does not fit, remove it and return False."""
        before = self.held.get(key)
        if (timer := self._expiries.pop(key, None)) is not None:
            timer.cancel()
        self._bytes -= _bytes_of(key, before)
        fits = self._bytes + _bytes_of(key, held) <= self.bytes_max
        after = held if fits else None
        self._bytes += _bytes_of(key, after)
        if after is None:
            self.held.pop(key, None)
        else:
            self.held[key] = after
            self._time_expiry(key, after)
        if (before and before.version) != (after and after.version):
            self._on_change(key)
        return fits

    def copy(self) -> Content:
        """Return a content with the same keys, whose timers run in the caller's event loop."""
        other = Content(self.bytes_max, self._on_change)
        other.held = self.held.copy()
        for key, held in other.held.items():
            other._bytes += _bytes_of(key, held)
            other._time_expiry(key, held)
        return other

    def overflow_text(self) -> str:
        """Return the end of the sentence "The keys need more than", with a cure."""
        return f"bytes_max={self.bytes_max}: raise that, or mirror a longer prefix"

    def stop_expiries(self) -> None:
        """Cancel the timers, so that the event loop no longer refers to the content."""
        self.on_expiry = None
        while self._expiries:
            self._expiries.popitem()[1].cancel()

    def _time_expiry(self, key: Key, held: Held) -> None:
        if held.ends_us < math.inf:
            left_s = (held.ends_us - now_us()) / 1e6
            self._expiries[key] = asyncio.get_running_loop().call_later(left_s, self._expire, key)

    def _expire(self, key: Key) -> None:
        if self.on_expiry is not None and (wait_s := self.on_expiry(key)):
            self._expiries[key] = asyncio.get_running_loop().call_later(wait_s, self.put, key, None)
        else:
            self.put(key, None)


def _bytes_of(key: Key, held: Held | None) -> int:
    return 0 if held is None else ENTRY_BYTES + len(key) + held.size
