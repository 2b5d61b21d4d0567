"""LCS, the longest common subsequence of two strings."""

from bisect import bisect_left
from functools import partial
from typing import Final

from quorumcache.gateway.redis.commands.paged import TWO_KEYS
from quorumcache.gateway.redis.execution.table import CommandCall, atomic
from quorumcache.gateway.redis.protocol.numbers import integer
from quorumcache.gateway.redis.protocol.words import Words
from quorumcache.redis_store.database import STRING
from quorumcache.redis_store.errors import SYNTAX, ErrorReply
from quorumcache.redis_store.keyspace.keys import Keys

#: The limit of the product of the two lengths. Redis has about the same by default.
CELLS_MAX: Final = 1 << 27


class _Lengths:
    """The table of the usual algorithm, with one bit for each cell (the bit-parallel method of Allison and Dix).

    There is an integer for each prefix of the shorter string. Its bit n is 0 if the byte n of the longer string makes
    the common subsequence longer.
    """

    def __init__(self, first: bytes, second: bytes) -> None:
        self._is_swapped = len(first) > len(second)
        shorter, longer = (second, first) if self._is_swapped else (first, second)
        backwards = longer[::-1]
        full = (1 << len(longer)) - 1
        places = {byte: int(backwards.translate(b"0" * byte + b"1".ljust(256 - byte, b"0")), 2) for byte in {*shorter}}
        self._rows = [row := full]
        for byte in shorter:
            matches = row & places[byte]
            self._rows.append(row := ((row + matches) | (row - matches)) & full)

    def of(self, first_count: int, second_count: int) -> int:
        """Return the length of the longest common subsequence of two prefixes."""
        row, count = (second_count, first_count) if self._is_swapped else (first_count, second_count)
        return count - (self._rows[row] & ((1 << count) - 1)).bit_count()


def _runs(first: bytes, second: bytes, lengths: _Lengths) -> list[list[int]]:
    """Return the unbroken parts of the subsequence, the last one first: their starts in both strings, and their length.

    Among subsequences of the same length, choose the one that Redis chooses. Going backwards, it skips bytes of
    `second` for as long as that loses nothing.
    """
    runs: list[list[int]] = []
    i = len(first)
    j = len(second)
    for left in range(lengths.of(i, j), 0, -1):
        if first[i - 1] != second[j - 1]:
            needed = bisect_left(range(j), left, key=partial(lengths.of, i))
            j = max(needed, second.rfind(first[i - 1], needed, j) + 1)
            i = first.rfind(second[j - 1], 0, i) + 1
        before = runs.pop()[2] if runs and runs[-1][:2] == [i, j] else 0
        i = i - 1
        j = j - 1
        runs.append([i, j, before + 1])
    return runs


@atomic("lcs", -3, "readonly", TWO_KEYS, group="string", summary="Returns the longest common subsequence of strings.")
def lcs(call: CommandCall, keys: Keys) -> object:
    if any(keys.kind(key) not in (None, STRING) for key in call.arguments[1:3]):
        raise ErrorReply("ERR The specified keys must contain string values")
    words = Words(call.arguments[3:])
    options = set()
    least = 0
    while words:
        if words.accept(b"MINMATCHLEN", 1):
            least = integer(words.take())
        elif words[0].upper() in (b"LEN", b"IDX", b"WITHMATCHLEN"):
            options.add(words.take().upper())
        else:
            raise ErrorReply(SYNTAX)
    if {b"LEN", b"IDX"} <= options:
        raise ErrorReply("ERR If you want both the length and indexes, please just use IDX.")
    first, second = (keys.string(key) or b"" for key in call.arguments[1:3])
    if len(first) * len(second) > CELLS_MAX:
        raise ErrorReply(f"ERR Insufficient memory: for LCS, the product of the two lengths is at most {CELLS_MAX}")
    lengths = _Lengths(first, second)
    length = lengths.of(len(first), len(second))
    if b"LEN" in options:
        return length
    runs = _runs(first, second, lengths)
    if b"IDX" not in options:
        return b"".join(first[at : at + size] for at, _, size in reversed(runs))
    width = 3 if b"WITHMATCHLEN" in options else 2
    matches = [[[i, i + size - 1], [j, j + size - 1], size][:width] for i, j, size in runs if size >= least]
    return {b"matches": matches, b"len": length}
