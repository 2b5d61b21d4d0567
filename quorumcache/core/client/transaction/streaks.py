"""Makes a client rest after a streak of commits on one slot, so that other clients get a turn (§18).

The last winner knows the new versions first, so it would win every race. It cannot see the clients that wait.
"""

from collections.abc import Iterable
from typing import Final

from quorumcache.core.client.transaction.steps import MARK_POLL_US_MAX

#: How long a client may keep writing a slot without a rest. The limit is `_STREAK_AMONG_RIVALS_US` instead if the
#: client's last conflict was less than `_RIVALRY_US` ago.
_STREAK_US: Final = 1_000_000
_STREAK_AMONG_RIVALS_US: Final = 200_000
_RIVALRY_US: Final = 5_000_000
_REST_US_MAX: Final = 250_000
_STREAKS_MAX: Final = 4096


class Streaks:
    """The slots that a client has lately written without a rest."""

    def __init__(self) -> None:
        #: slot -> when its streak began, and when a rest after its last commit would end.
        self._by_slot: dict[bytes, tuple[int, int]] = {}
        self._rivals_until_us = 0

    def start_us(self, slots: Iterable[bytes], now_us: int) -> int:
        """Return when a commit that writes `slots` may start."""
        most_us = _STREAK_AMONG_RIVALS_US if now_us < self._rivals_until_us else _STREAK_US
        streaks = [self._by_slot[slot] for slot in slots if slot in self._by_slot]
        return max([now_us, *(rested_us for began_us, rested_us in streaks if now_us - began_us >= most_us)])

    def committed(self, slots: Iterable[bytes], started_us: int, now_us: int) -> None:
        """Note a commit.

        A rest has to be long enough for another client to notice the free slots, and to make a similar commit.
        """
        rest_us = min(MARK_POLL_US_MAX + now_us - started_us, _REST_US_MAX)
        for slot in slots:
            began_us, rested_us = self._by_slot.pop(slot, (0, started_us))
            self._by_slot[slot] = (began_us if started_us < rested_us else now_us, now_us + rest_us)
            if len(self._by_slot) > _STREAKS_MAX:
                del self._by_slot[next(iter(self._by_slot))]

    def conflicted(self, now_us: int) -> None:
        """Note that a commit lost against another client."""
        self._rivals_until_us = now_us + _RIVALRY_US
