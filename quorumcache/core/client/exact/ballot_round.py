"""The state of one round trip of a compare-and-set: its votes, its locks or its commit. See write.py."""

from __future__ import annotations

from quorumcache.core import messages as m
from quorumcache.core.client.tally import Result, Tally
from quorumcache.core.config import Group
from quorumcache.core.model import Entry


class BallotRound:
    """The answers of `group` to one request."""

    __slots__ = ("commit", "floors", "request", "signed", "tally", "was_ahead")

    def __init__(self, group: Group, q: int) -> None:
        #: None once the client no longer listens to answers.
        self.request: m.Vote | m.Lock | m.Commit | None = None
        #: The certified entry, if the request is a commit.
        self.commit: Entry | None = None
        #: An answer is the code of its node: `OK`, or a refusal.
        self.tally: Tally[int] = Tally(group.members, q)
        #: Node -> its valid vote or grant.
        self.signed: dict[int, bytes] = {}
        #: Node -> the floor with which it has refused the header.
        self.floors: dict[int, int] = {}
        #: Whether the round has failed, and a correct node has found the ballot ahead of its clock.
        self.was_ahead = False

    def count_of(self, *codes: int) -> int:
        """Return how many nodes answered with one of `codes`."""
        return sum(code in codes for code in self.tally.answers.values())

    def signatures(self) -> Result:
        """Return WON with q signatures, and LOST if the round can no longer get them. See `Tally.result_for`."""
        return self.tally.result_for(len(self.signed))
