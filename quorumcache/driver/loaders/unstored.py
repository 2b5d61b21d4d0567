"""Counts the results of loaders that the cache has not stored, and warns if that keeps happening, or will.

Callers get such a result all the same. So without these counts, a cache that stores nothing would look healthy.
"""

import logging
import math
import time
from typing import Final, Literal

from quorumcache.driver.loaders.loader_limit import WARNING_INTERVAL_S

Reason = Literal["overtaken", "refused", "too_large", "unavailable"]
#: The log gets a warning after so many unstored results in a row: for one key, or for the whole client.
KEY_STREAK_MAX: Final = 5
CLIENT_STREAK_MAX: Final = 20
#: The client remembers the streaks of so many keys.
KEYS_MAX: Final = 1024
_CAUSES: Final[dict[Reason, str]] = {
    "overtaken": "the key was written or deleted while its loader ran. Write it less often, or make the loader faster",
    "refused": "the cluster refused the write. Check the rights and limits of this client's writer",
    "too_large": "the result is above the size limit. Cache a smaller value, or have the limit raised",
    "unavailable": "the cluster did not answer within cache_timeout. Check it with `quorumcache status`",
}

_log = logging.getLogger("quorumcache.client")


class UnstoredResults:
    """The unstored results of one connection."""

    def __init__(self) -> None:
        self.counts = {f"results_{reason}": 0 for reason in _CAUSES}
        self._key_streaks: dict[bytes, int] = {}
        self._client_streak = 0
        self._next_warnings_s: dict[Reason, float] = {}

    def note_stored(self, slot: bytes) -> None:
        """End the streaks of `slot` and of the client."""
        self._client_streak = 0
        self._key_streaks.pop(slot, None)

    def note(self, namespace: str, slot: bytes, reason: Reason) -> None:
        """Count a result for `slot` that was not stored."""
        self.counts[f"results_{reason}"] += 1
        self._client_streak += 1
        key_streak = self._key_streaks[slot] = self._key_streaks.pop(slot, 0) + 1
        if len(self._key_streaks) > KEYS_MAX:
            del self._key_streaks[next(iter(self._key_streaks))]
        is_streak = key_streak >= KEY_STREAK_MAX or self._client_streak >= CLIENT_STREAK_MAX
        keeps_happening = is_streak or reason == "too_large"  # The next result will be no smaller.
        if keeps_happening and time.monotonic() >= self._next_warnings_s.get(reason, -math.inf):
            self._next_warnings_s[reason] = time.monotonic() + WARNING_INTERVAL_S
            _log.warning(  # The text names no key, because a key may be a secret.
                "loaders in the namespace %r will run again and again, as their results are not stored. The last "
                'time, %s. counts["results_%s"] has the total',
                namespace,
                _CAUSES[reason],
                reason,
            )
