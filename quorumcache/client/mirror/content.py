"""The keys and values that a mirror holds, with their bound and their expiry."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from typing import Any, NamedTuple

from quorumcache.client.near_cache import ENTRY_BYTES
from quorumcache.driver.values.arguments import Key
from quorumcache.errors import QuorumCacheError


class Held(NamedTuple):
    """The result of a read that found a key."""

    value: Any
    size: int
    #: Differs if the key has changed.
    version: Any
    #: The time to live of a plain or exact key. The watch reports the expiries of other keys.
    left_s: float = math.inf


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
            if after.left_s < math.inf:
                self._expiries[key] = asyncio.get_running_loop().call_later(after.left_s, self.put, key, None)
        if _differ(before, after):
            self._on_change(key)
        return fits

    def stop_expiries(self) -> None:
        """Cancel the timers, so that the event loop no longer refers to the content."""
        while self._expiries:
            self._expiries.popitem()[1].cancel()


def _bytes_of(key: Key, held: Held | None) -> int:
    return 0 if held is None else ENTRY_BYTES + len(key) + held.size


def _differ(before: Held | None, after: Held | None) -> bool:
    if before is None or after is None:
        return before is not after
    try:
        return bool(before.version != after.version)
    except Exception:  # noqa: BLE001 - values such as arrays cannot be compared
        return True
