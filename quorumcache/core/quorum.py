"""Has the arithmetic with which a client or node gets a reliable answer although up to f nodes lie.

Each key lives on n = 3f+1 nodes, and q = 2f+1 of them are a *quorum*. Any two quorums share a correct node. The
functions here give these sizes, and choose among the nodes' numbers in a way that f liars cannot distort. They also
build the bitmaps with which a node says which writes of a batch it approves.
"""

from collections.abc import Collection, Iterable


def group_size(f: int) -> int:
    """Return n = 3f+1, the number of nodes that hold each key."""
    return 3 * f + 1


def quorum_size(f: int) -> int:
    """Return q = 2f+1. Any two quorums of a group share f+1 nodes, and so a correct one."""
    return 2 * f + 1


def median_of(values: Collection[int]) -> int:
    """Return the lower median. With 2f+1 or more values, f lies cannot move it outside the range of the others."""
    if not values:
        raise ValueError("no values")
    return sorted(values)[(len(values) - 1) // 2]


def nth_highest(values: Iterable[int], n: int) -> int | None:
    """Return the n-th highest value, counted from 1, or None if there are fewer.

    With one value from each node and n = f+1, liars cannot inflate the result: some correct node's value is as high.
    """
    ordered = sorted(values, reverse=True)
    return ordered[n - 1] if len(ordered) >= n else None


def reached_by(count: int, times_us: Iterable[int]) -> int:
    """Return the latest time that `count` of `times_us` reach. Return 0 if there are fewer, or if `count` is 0."""
    return (nth_highest(times_us, count) or 0) if count else 0


def nth_lowest(values: Iterable[int], n: int) -> int | None:
    """Return the n-th lowest value, counted from 1, or None if there are fewer."""
    ordered = sorted(values)
    return ordered[n - 1] if len(ordered) >= n else None


def bitmap_of(bits: Collection[int], count: int) -> bytes:
    """Return a bitmap for `count` headers with `bits` set. Bit i is bit i % 8, lowest first, of byte i // 8."""
    bitmap = bytearray((count + 7) >> 3)
    for bit in bits:
        bitmap[bit >> 3] |= 1 << (bit & 7)
    return bytes(bitmap)


def full_bitmap(count: int) -> bytes:
    """Return the bitmap for `count` headers with every bit set."""
    return ((1 << count) - 1).to_bytes((count + 7) >> 3, "little")


def is_bitmap(bitmap: bytes, count: int) -> bool:
    """Return whether `bitmap` has exactly ceil(count / 8) bytes and no spare bit set."""
    return len(bitmap) == (count + 7) >> 3 and int.from_bytes(bitmap, "little") >> count == 0
