"""Decides which holds a recovering node takes from its peers (§17, expiry 6)."""

from collections import Counter
from collections.abc import Collection
from typing import Final

#: The most holds that a node takes on the word of one peer. They have no proof, so a liar could fill its memory.
LONE_HOLDS_MAX: Final = 1024


class ReportedHolds:
    """Counts the holds of one recovery that at most f peers have reported."""

    def __init__(self) -> None:
        self._counts = Counter[int]()

    def admit(self, reporters: Collection[int], f: int) -> bool:
        """Return whether the node takes a hold that these peers have reported, and count it."""
        if len(reporters) > f:
            return True
        self._counts.update(reporters)
        return any(self._counts[peer] <= LONE_HOLDS_MAX for peer in reporters)
