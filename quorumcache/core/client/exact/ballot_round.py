"""The rule of one round trip of a compare-and-set: its votes, its locks or its commit need q nodes (§17).

write.py sends the requests, and pacing.py has the waits.
"""

from quorumcache.core import messages as m
from quorumcache.core.client.exact.proposal import grants_of
from quorumcache.core.client.tally import Result, Tally
from quorumcache.core.config import Configuration, Group
from quorumcache.core.model import Entry, Grant
from quorumcache.core.proofs.certificate import Verifier, exact_grant_string, vote_string


class BallotRound:
    """The answers of `group` to one request."""

    __slots__ = ("_configuration", "_group", "_verifier", "commit", "floors", "request", "signed", "tally", "was_ahead")

    def __init__(self, configuration: Configuration, verifier: Verifier, group: Group) -> None:
        self._configuration = configuration
        self._verifier = verifier
        self._group = group
        #: None once the client no longer listens to answers.
        self.request: m.Vote | m.Lock | m.Commit | None = None
        #: The certified entry, if the request is a commit.
        self.commit: Entry | None = None
        #: An answer is the code of its node: `OK`, or a refusal.
        self.tally: Tally[int] = Tally(group.members, configuration.q)
        #: Node -> its valid vote or grant.
        self.signed: dict[int, bytes] = {}
        #: Node -> the floor with which it has refused the header.
        self.floors: dict[int, int] = {}
        #: Whether the round has failed, and a correct node has found the ballot ahead of its clock.
        self.was_ahead = False

    def take_signature(self, node: int, root: bytes, signature: bytes) -> bool:
        """Keep the vote or grant of `node` for the request's ballot, if it is valid. Return whether it is.

        `root` is the Merkle root of the request's header.
        """
        request = self.request
        assert isinstance(request, m.Vote | m.Lock)
        string = vote_string if isinstance(request, m.Vote) else exact_grant_string
        message = string(self._configuration.digest, self._group.id, root, request.ballot)
        is_valid = self._verifier.is_ballot_signed(self._configuration.nodes[node].key, message, signature)
        if is_valid:
            self.signed[node] = signature
        return is_valid

    def grants(self) -> tuple[Grant, ...]:
        """Return q of the valid votes or grants. Call this only after `signatures` has returned WON."""
        return grants_of(self.signed, self.tally.needed)

    def count_of(self, *codes: int) -> int:
        """Return how many nodes answered with one of `codes`."""
        return sum(code in codes for code in self.tally.answers.values())

    def signatures(self) -> Result:
        """Return WON with q signatures, and LOST if the round can no longer get them. See `Tally.result_for`."""
        return self.tally.result_for(len(self.signed))
