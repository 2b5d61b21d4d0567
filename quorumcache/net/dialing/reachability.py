"""Logs when nodes become unreachable or return, and counts how many more may fail before a quorum is lost."""

import logging
from collections.abc import Set

from quorumcache.core.config import Configuration, NodeInfo

_log = logging.getLogger("quorumcache.peers")
_log.addHandler(logging.NullHandler())  # Programs that have not set up logging stay quiet.


def quorum_margin(configuration: Configuration, away: Set[int], member: int | None = None) -> int:
    """Return how many more nodes the weakest group can lose and still have a quorum, if the nodes `away` are gone.

    With `member`, only the groups of that node count.
    """
    groups = (group.members for group in configuration.groups.values() if member is None or member in group.members)
    most_away = max((sum(node in away for node in members) for members in groups), default=0) if away else 0
    return configuration.n - configuration.q - most_away


class PeerLog:
    """Writes one line when `who` loses a node, and one line when that node returns."""

    def __init__(self, who: str) -> None:
        self._who = who
        self._lost: set[bytes] = set()

    def lost(self, node: NodeInfo, why: str) -> None:
        """Note that `node` cannot be reached."""
        if node.key not in self._lost:
            self._lost.add(node.key)
            line = f"{self._who} cannot reach {node.name} at {node.address}: {why[:400]}"
            _log.warning("%s", line, extra={"event": "peer_lost", "peer": node.name})

    def reached(self, node: NodeInfo) -> None:
        """Note that `node` answers."""
        if node.key in self._lost:
            self._lost.remove(node.key)
            fields = {"event": "peer_returned", "peer": node.name}
            _log.info("%s reaches %s again", self._who, node.name, extra=fields)
