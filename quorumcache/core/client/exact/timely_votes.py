"""Decides which votes count for a change that prolongs the value which it has read (§17, expiry 2)."""

from typing import Final

from quorumcache.core.client.operation import NEVER_US
from quorumcache.core.proofs.prolonging import prolonged_us

#: Stands for a late vote, among the codes of nodes.
TOO_LATE: Final = 255


class TimelyVotes:
    """The expiry time before which one proposal needs its first q votes."""

    __slots__ = ("_due_us",)

    def __init__(self) -> None:
        self._due_us = NEVER_US

    def begin(self, header: bytes, before: bytes, cluster_us: int, *, is_blind: bool) -> None:
        """Follow a new `header`, which was made from the entry `before` as of `cluster_us`.

        It needs no timely votes if that entry had expired already, or if the change does not depend on it.
        """
        end_us = 0 if is_blind else prolonged_us(header, before)
        self._due_us = end_us if cluster_us < end_us else NEVER_US

    def note_quorum(self) -> None:
        """Note that the header has had q timely votes. Their holds cover all later ballots."""
        self._due_us = NEVER_US

    def is_late(self, time_us: int) -> bool:
        """Return whether a vote does not count if its node's clock shows `time_us`."""
        return time_us >= self._due_us
