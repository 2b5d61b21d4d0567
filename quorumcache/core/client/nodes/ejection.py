"""Outlier ejection: a node that has delayed a read is not asked for values for a while (§4, read 1j).

Suspicion fades within seconds, so a liar that is silent now and then could delay a read again and again. An ejection
is counted in reads, so it bounds the share of the delayed ones.
"""

from typing import Final

from quorumcache.core.config import Group

#: An ejection lasts for this many turns, times f. So f liars together delay fewer than one read in 200.
EJECTION_TURNS: Final = 256
#: Each second counts as this many turns, so that a quiet client forgets a delay too.
TURNS_PER_S: Final = 4


class Ejections:
    """The nodes that have delayed a read lately. A *turn* is one choice of nodes, usually for a fast round."""

    def __init__(self) -> None:
        self._turns: dict[int, int] = {}  # node -> the turn of its last delay. The latest is last.

    def add(self, node: int, turn: int) -> None:
        """Eject `node` from `turn` on."""
        self._turns.pop(node, None)
        self._turns[node] = turn

    def shorten(self, turns_count: int) -> bool:
        """Let all ejections end so many turns sooner. Return False if there has never been one."""
        self._turns = {node: turn - turns_count for node, turn in self._turns.items()}
        return bool(self._turns)

    def of(self, group: Group, turn: int) -> list[int]:
        """Return the members that are ejected at `turn`, the latest first: at most f, which fit into the reserve."""
        f = (len(group.members) - 1) // 3
        since = turn - f * EJECTION_TURNS
        return [node for node, began in reversed(self._turns.items()) if began > since and node in group.members][:f]
