"""Keeps a node from fetching the same useless reports again and again (§7, recovery rule 10).

Reports are useless beside a liar, or if the node cannot take the key that it lacks.
"""

from typing import Final

#: A node cannot see that a liar was replaced, so it may stay not ready for this much longer.
REST_US_MAX: Final = 60_000_000
#: A rest also lasts for at most this many times the first one.
_GROWTH_MAX: Final = 6


class Rests:
    """Says when the node may ask for each shard. The second useless round in a row causes a rest of `first_us`."""

    def __init__(self, first_us: int) -> None:
        self._first_us = first_us
        self._longest_us = min(_GROWTH_MAX * first_us, REST_US_MAX)
        #: Shard -> the end of its rest, and the length of its next one.
        self._rests: dict[int, tuple[int, int]] = {}
        #: The peers whose return has ended all rests.
        self._returned: set[int] = set()

    def end_us(self, shard: int) -> int:
        """Return the time from which the node may ask for `shard`."""
        return self._rests.get(shard, (0, 0))[0]

    def note_useless(self, shard: int, now_us: int) -> None:
        """Note that a round has fetched reports of `shard`, and has stored nothing."""
        _, rest_us = self._rests.get(shard, (0, 0))
        self._rests[shard] = now_us + rest_us, min(2 * rest_us or self._first_us, self._longest_us)

    def note_useful(self, shard: int) -> None:
        """Forget the useless rounds of `shard`."""
        self._rests.pop(shard, None)

    def note_return(self, peer: int) -> None:
        """End all rests, because a missing `peer` is back. A liar can cause that only once."""
        if self._rests and peer not in self._returned:
            self._returned.add(peer)
            self._rests.clear()
