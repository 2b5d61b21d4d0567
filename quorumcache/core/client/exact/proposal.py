"""A proposed header of an exact slot, and the rule that chooses the proposal of a ballot (§17)."""

from typing import Final

import msgspec

from quorumcache.core import merkle
from quorumcache.core import messages as m
from quorumcache.core.model import Certificate, Entry, Grant, parse_header

#: The bitmap of a vote or grant. A proposal is a batch of one header.
_ONE_HEADER: Final = b"\x01"


class Proposal(msgspec.Struct, frozen=True):
    """A proposed header. The proposer is its writer, or another client that found it locked.

    `signature` is the writer's intent. For a header of a batch, it includes the proof that the batch has the header.
    """

    header: bytes
    salted: bytes
    signature: bytes
    root: bytes
    writer: bytes

    def entry(self, configuration: bytes, group: bytes, grants: tuple[Grant, ...], ballot: bytes) -> Entry:
        """Return the entry that `grants` certify in `ballot`. `configuration` is a digest, and `group` an id."""
        certificate = Certificate(configuration, group, self.root, 1, self.writer, self.signature, grants, ballot)
        return Entry(self.header, self.salted, certificate, 0, b"")


def proposal_to_finish(mine: Proposal, highest: m.Locked | None) -> Proposal:
    """Return the proposal of the next ballot: that of the `highest` known lock, or else `mine`.

    A locked header may already be certified, so no other one may take its place.
    """
    if highest is None or highest.header == mine.header:
        return mine
    header = parse_header(highest.header)
    return Proposal(highest.header, highest.salted, highest.signature, merkle.root_of(header.digest), header.writer)


def grants_of(signatures: dict[int, bytes], count: int) -> tuple[Grant, ...]:
    """Return `count` votes or grants, made of the `signatures` of the nodes with the lowest numbers."""
    return tuple([Grant(node, _ONE_HEADER, signatures[node]) for node in sorted(signatures)[:count]])
