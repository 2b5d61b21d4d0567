"""Finds a *cut* of an exact namespace: one copy of each key, with all writes of a transaction or none.

A backup reads the keys that change again and again, in *rounds*. Before each round it catches up with the nodes' feeds
(feeds.py), so it knows every mark that was complete by then. The copies after a round are a cut unless one transaction
is on both sides of them:

- It is *behind* them if the copy of a slot has moved past its mark in this round. It may then have committed.
- It is *ahead* of them if one of its marks is newer than the copy of that slot. It is also ahead if a copy is its mark,
  and the copy of its anchor is not its committed mark. Such a mark stands for the old content (`content_of`).

Earlier rounds do not count. A transaction has all its marks before it replaces one (§18), so the round that
follows reads all its slots again.

Only a read shows which transaction a mark belongs to. A mark that no read has met counts as part of every transaction.
"""

from collections import deque
from collections.abc import Callable, Mapping
from typing import NamedTuple, Self

from quorumcache.core.client.transaction.commit import OP_TIMES_MAX
from quorumcache.core.client.transaction.marks import Content, Mark, Seen, TransactionIdentity
from quorumcache.core.model import HASH_BYTES, digest_of, header_metadata, header_slot, header_stamp, slot_parts


def decision_in(seen: Seen) -> TransactionIdentity | None:
    """Return the transaction whose committed anchor `seen` is, or None."""
    mark = seen.mark
    if mark is not None and mark.is_committed and mark.identity.anchor == slot_parts(header_slot(seen.header))[1]:
        return mark.identity
    return None


def content_of(seen: Seen, is_committed: Callable[[Mark], bool]) -> Content | None:
    """Return the content that a copy stands for. `is_committed` tells whether the cut has a mark's committed anchor."""
    mark = seen.mark
    if mark is None:
        return seen.content
    return mark.new if is_committed(mark) else mark.old


class ReadSummary(NamedTuple):
    """The result of a read, without the value."""

    #: Empty if the slot has no entry.
    header: bytes
    #: Of the value, or of a mark's old content. Empty if there is none.
    version: bytes
    #: The transaction, if the entry is a mark.
    identity: TransactionIdentity | None
    is_decision: bool

    @classmethod
    def of(cls, seen: Seen) -> Self:
        """Return the copy of an entry."""
        mark = seen.mark
        if mark is None:
            return cls(seen.header, seen.version, None, False)
        return cls(seen.header, mark.old.version if mark.old else b"", mark.identity, decision_in(seen) is not None)

    def is_past(self, header: bytes) -> bool:
        """Return whether the entry is newer than `header`."""
        return header_stamp(self.header) > header_stamp(header)

    def is_like(self, other: ReadSummary) -> bool:
        """Return whether both have one version, so that no transaction between them has changed the slot."""
        return self.version == other.version != b""


_UNREAD = ReadSummary(b"", b"", None, False)


class _Known(NamedTuple):
    since_s: float
    identity: TransactionIdentity | None


class CutSearch:
    """Judges the rounds of one backup. It does no IO.

    For each round: catch up with the feeds, give their marks to `hear`, read at least the `wanted` slots, and give the
    results to `take`.
    """

    def __init__(self, op_time_s: float) -> None:
        self._op_time_s = op_time_s
        #: Slot -> the headers of its marks, except those that the copies have long passed.
        self._marks: dict[bytes, dict[bytes, _Known]] = {}
        #: The last three rounds: when each began, and what it read.
        self._rounds: deque[tuple[float, Mapping[bytes, ReadSummary]]] = deque(maxlen=3)

    def hear(self, header: bytes, now_s: float) -> None:
        """Note a mark that the feeds have named. The header may be a lie."""
        self._marks.setdefault(header_slot(header), {}).setdefault(header, _Known(now_s, None))

    def forget(self, now_s: float) -> None:
        """Drop the unread marks of transactions that can place no further mark. The caller still reads their slots.

        This bounds the memory, and the harm of a header that no read ever shows.
        """
        oldest_s = now_s - (OP_TIMES_MAX + 1) * self._op_time_s
        self._keep(lambda _slot, _header, known: known.since_s > oldest_s or known.identity is not None)

    def wanted(self) -> list[bytes]:
        """Return the slots that the next round has to read."""
        return list(self._marks)

    def take(
        self, copies: Mapping[bytes, ReadSummary], began_s: float, now_s: float, *, is_complete: bool = True
    ) -> bool:
        """Take the reads of a round, and return whether the copies *before* this round are a cut.

        A round that left out a changed slot is not complete.
        """
        for slot, copy in copies.items():
            if copy.identity is not None:
                self._marks.setdefault(slot, {})[copy.header] = _Known(now_s, copy.identity)
        earlier = self._rounds[-1][1] if self._rounds else {}
        self._rounds.append((began_s, copies))
        # The time limit rules out that `forget` or a node has dropped anything that happened during the three rounds.
        is_cut = len(self._rounds) == 3 and now_s - self._rounds[0][0] < self._op_time_s and self._is_cut()
        self._keep(lambda slot, header, _known: not earlier.get(slot, _UNREAD).is_past(header))
        if not is_complete:
            self._rounds.clear()
            self._rounds.append((float("-inf"), copies))
        return is_cut

    def _is_cut(self) -> bool:
        (_, previous), (_, cut), (_, following) = self._rounds
        decided = {copy.identity for copy in cut.values() if copy.is_decision}
        behind: set[TransactionIdentity | None] = set()
        ahead: set[TransactionIdentity | None] = set()
        for slot, marks in self._marks.items():
            before = previous.get(slot, _UNREAD)
            copy = cut.get(slot, _UNREAD)
            after = following.get(slot)
            for header, identity in _identities(marks).items():
                if copy.is_past(header):
                    if not before.is_past(header) and not copy.is_like(before):
                        behind.add(identity)
                elif header == copy.header:
                    if copy.identity is not None and identity not in decided:
                        ahead.add(identity)
                # The next round has read all marks that were complete when this round ended, or something newer.
                elif after is None or after.header == header or (after.is_past(header) and not after.is_like(copy)):
                    ahead.add(identity)
        return not (behind and ahead and (None in behind | ahead or behind & ahead))

    def _keep(self, is_kept: Callable[[bytes, bytes, _Known], bool]) -> None:
        kept = (
            (slot, {header: known for header, known in marks.items() if is_kept(slot, header, known)})
            for slot, marks in self._marks.items()
        )
        self._marks = {slot: marks for slot, marks in kept if marks}


def _identities(marks: Mapping[bytes, _Known]) -> dict[bytes, TransactionIdentity | None]:
    """Return the transaction of each mark of one slot. A mark that replaces a mark is of the same transaction."""
    found = {header: known.identity for header, known in marks.items()}
    by_digest = {digest_of(header): header for header in marks}
    for header in marks:
        if replaced := by_digest.get(header_metadata(header)[:HASH_BYTES]):
            found[header], found[replaced] = found[header] or found[replaced], found[replaced] or found[header]
    return found
