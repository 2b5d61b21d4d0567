"""A sorted set: two indexes in one tree.

| section | key | value |
|---|---|---|
| m | member | score |
| s | score, member | empty |

A score is stored in 8 bytes that sort like the number. A member's *rank* is its position in section s.
"""

import math
import struct
from collections.abc import Iterable
from typing import Final

from quorumcache.redis_store.errors import DAMAGED, ErrorReply
from quorumcache.redis_store.structures.node import ITEMS_MAX
from quorumcache.redis_store.structures.tree import PagedMap, PageSource, Section

Scored = tuple[bytes, float]
_DOUBLE: Final = struct.Struct(">d")
_SIGN: Final = 1 << 63
_ALL_BITS: Final = (1 << 64) - 1


def _pack(score: float) -> bytes:
    bits = int.from_bytes(_DOUBLE.pack(score + 0.0))  # The addition turns -0.0 into 0.0.
    return (bits ^ (_ALL_BITS if bits & _SIGN else _SIGN)).to_bytes(8)


def unpack_score(data: bytes) -> float:
    """Return the score that is stored at the beginning of `data`."""
    bits = int.from_bytes(data[:8])
    score: float = _DOUBLE.unpack((bits ^ (_SIGN if bits & _SIGN else _ALL_BITS)).to_bytes(8))[0]
    if len(data) < 8 or math.isnan(score):
        raise ErrorReply(DAMAGED)
    return score


class SortedSet:
    """Members in the order of their scores. Members with equal scores are in the order of their bytes."""

    def __init__(self, pages: PageSource, body: bytes = b"") -> None:
        self.tree = PagedMap(pages, body)
        self.by_member = Section(self.tree, b"m")
        self._by_score = Section(self.tree, b"s")

    def __len__(self) -> int:
        return len(self.tree) // 2

    def scores(self, members: Iterable[bytes]) -> dict[bytes, float]:
        """Return the scores of all `members` that exist."""
        members = list(members)
        self.by_member.prefetch(members)
        return {member: unpack_score(data) for member in members if (data := self.by_member.get(member)) is not None}

    def update(self, scores: dict[bytes, float]) -> None:
        """Add members, or change their scores."""
        self.by_member.prefetch(scores)
        old = []
        new = []
        for member, score in sorted(scores.items()):
            packed = _pack(score)
            new.append(packed + member)
            if before := self.by_member.put(member, packed):
                old.append(before + member)
        self._by_score.prefetch(old + new)
        for key in old:
            self._by_score.pop(key)
        for key in sorted(new):
            self._by_score.put(key)

    def remove(self, members: list[bytes]) -> int:
        """Remove members. Return how many existed."""
        self.by_member.prefetch(members)
        old = [packed + member for member in members if (packed := self.by_member.pop(member))]
        self._by_score.prefetch(old)
        for key in old:
            self._by_score.pop(key)
        return len(old)

    def remove_range(self, start: int, stop: int) -> None:
        """Remove the members from rank `start` to before `stop`."""
        if start <= 0 and stop >= len(self):
            self.tree.delete_range(0, len(self.tree))
            return
        members = [key[8:] for key, _ in self._by_score.items(start, stop)]
        self.by_member.prefetch(members)
        self._by_score.delete_range(start, stop)
        for member in members:
            self.by_member.pop(member)

    def range(self, start: int = 0, stop: int = ITEMS_MAX) -> list[Scored]:
        """Return the members and scores from rank `start` to before `stop`."""
        return [(key[8:], unpack_score(key)) for key, _ in self._by_score.items(start, stop)]

    def rank(self, score: float, member: bytes = b"") -> int:
        """Return how many members come before `member` with `score`."""
        return self._by_score.rank(_pack(score) + member)

    def rank_after(self, score: float) -> int:
        """Return how many members have `score` or less."""
        return len(self) if score == math.inf else self.rank(math.nextafter(score, math.inf))
