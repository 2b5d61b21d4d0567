"""Lets one signature cover a whole batch of writes, while each write can still be verified alone.

Writers and nodes sign the root of a hash tree over the batch. A short *path* of hashes proves that a write belongs to
that root. The tree is the Merkle tree of RFC 6962, with BLAKE2b-256.

A leaf is the hash of a write's header, whose bytes begin with 0x00. An inner node hashes 0x01 and its two children. The
root hashes 0x03, the number of leaves (u32) and the top node. A level's odd last node moves up unhashed.
"""

from collections.abc import Iterator, Mapping
from functools import lru_cache
from hashlib import blake2b
from typing import Final

_new_node_hash: Final = blake2b(b"\x01", digest_size=32).copy
_new_root_hash: Final = blake2b(b"\x03", digest_size=32).copy
#: `upper_of` keeps the tree from this height up, which takes about a quarter of the leaves' bytes.
_UPPER_HEIGHT: Final = 3
_BLOCK: Final = 32 << _UPPER_HEIGHT
#: An empty place in a partial tree.
NO_HASH: Final = bytes(32)


def root_of(leaves: bytes) -> bytes:
    """Return the root (32 bytes) of `leaves`: one or more 32-byte digests, joined in order."""
    count = len(leaves) >> 5
    if not count or len(leaves) & 31:
        raise ValueError("leaves are 32 bytes each, at least one")
    return _root_above(leaves if count == 1 else _parent_of(_levels(leaves)[-1]), count)


def _root_above(top: bytes, count: int) -> bytes:
    state = _new_root_hash()
    state.update(count.to_bytes(4, "big") + top)
    return state.digest()


def _parent_of(pair: bytes) -> bytes:
    state = _new_node_hash()
    state.update(pair)
    return state.digest()


def _next_level(level: bytes) -> bytes:
    paired = len(level) & ~63
    above = [_parent_of(level[at : at + 64]) for at in range(0, paired, 64)]
    if paired != len(level):
        above.append(level[paired:])
    return b"".join(above)


def path_of(leaves: bytes, position: int) -> bytes:
    """Return the path from leaf `position` to the root: the joined siblings, 32 bytes each, from the leaf up."""
    if not 0 <= position < len(leaves) >> 5:
        raise ValueError("no such leaf")
    path = []
    for level in _levels(leaves):
        at = (position ^ 1) << 5
        if at < len(level):
            path.append(level[at : at + 32])
        position >>= 1
    return b"".join(path)


def paths_of(leaves: bytes) -> list[bytes]:
    """Return `path_of` for every leaf. This is quicker than one call for each."""
    paths = [b""]
    for level in reversed(_levels(leaves)):
        below = []
        at = 0
        for path in paths:
            left = level[at : at + 32]
            right = level[at + 32 : at + 64]
            below.append(right + path)
            if right:
                below.append(left + path)
            at += 64
        paths = below
    return paths


def siblings_of(paths: Mapping[int, bytes], count: int) -> bytes:
    """Return the hashes in `paths` that do not follow from their leaves, joined. `paths` is by position, in order."""
    siblings = []
    while count > 1:
        above = {}
        for position, path in paths.items():
            has_sibling = position ^ 1 < count
            if has_sibling and position ^ 1 not in paths:
                siblings.append(path[:32])
            above[position >> 1] = path[32:] if has_sibling else path
        paths = above
        count = (count + 1) >> 1
    return b"".join(siblings)


def paths_among(leaves: Mapping[int, bytes], count: int, siblings: bytes) -> dict[int, bytes]:
    """Return the paths of some of `count` leaves. `leaves` is by position, in order. `siblings_of` gives `siblings`."""
    if count == 1:
        return dict.fromkeys(leaves, b"")
    beside = {}
    above = {}
    at = 0
    for position, leaf in leaves.items():
        if (sibling := leaves.get(position ^ 1)) is None:
            sibling = siblings[at : at + 32] if position ^ 1 < count else b""
            at += len(sibling)
        beside[position] = sibling
        if position >> 1 not in above:
            above[position >> 1] = _parent_of(sibling + leaf if position & 1 else leaf + sibling) if sibling else leaf
    paths = paths_among(above, (count + 1) >> 1, siblings[at:])
    return {position: sibling + paths[position >> 1] for position, sibling in beside.items()}


# Prepare, commit and reports of a batch all need its tree. The cache holds at most 128 trees of 64 KiB.
@lru_cache(maxsize=128)
def _levels(leaves: bytes) -> tuple[bytes, ...]:
    """Return the levels of the tree from the leaves up, without the top."""
    levels = []
    level = leaves
    while len(level) > 32:
        levels.append(level)
        level = _next_level(level)
    return tuple(levels)


def upper_of(leaves: bytes) -> bytes:
    """Return the upper part of the tree for `path_in`: the levels from height 3 up, joined, without the top."""
    level = leaves
    for _ in range(_UPPER_HEIGHT):
        level = _next_level(level)
    levels = []
    while len(level) > 32:
        levels.append(level)
        level = _next_level(level)
    return b"".join(levels)


def upper_bytes(count: int) -> int:
    """Return the length of `upper_of` for `count` leaves."""
    width = -(-count // (1 << _UPPER_HEIGHT))
    size = 0
    while width > 1:
        size += 32 * width
        width = (width + 1) // 2
    return size


def path_in(leaves: bytes, upper: bytes | bytearray, position: int) -> bytes:
    """Return the same as `path_of`, with at most 6 hashes. `upper` is the result of `upper_of(leaves)`."""
    block = position >> _UPPER_HEIGHT
    level = leaves[block * _BLOCK : (block + 1) * _BLOCK]
    at = position & ((1 << _UPPER_HEIGHT) - 1)
    path: list[bytes | bytearray] = []
    for height in range(_UPPER_HEIGHT):
        if height:
            level = _next_level(level)
            at = at >> 1
        sibling = (at ^ 1) << 5
        if sibling < len(level):
            path.append(level[sibling : sibling + 32])
    start = 0
    width = -(-len(leaves) // _BLOCK)
    while width > 1:
        if block ^ 1 < width:
            sibling = start + ((block ^ 1) << 5)
            path.append(upper[sibling : sibling + 32])
        start += width << 5
        width = (width + 1) // 2
        block = block >> 1
    return b"".join(path)


def tree_bytes(count: int) -> int:
    """Return the size of a partial tree over `count` leaves, which begins as zeros.

    It has the places of the leaves, then those of `upper_of`. If only the hash of a lower subtree is known, that hash
    takes the place of the subtree's first leaf.
    """
    return 32 * count + upper_bytes(count)


def add_path(tree: bytearray, count: int, position: int, leaf: bytes, path: bytes) -> None:
    """Add a leaf and its verified path to a partial tree. The path must not contain `NO_HASH`."""
    for step, (height, at) in reversed(list(enumerate(_siblings(count, position)))):
        right = (position >> height | 1) << height << 5
        if height >= _UPPER_HEIGHT or tree[right : right + 32] == NO_HASH:  # Otherwise both halves are known.
            tree[at : at + 32] = path[32 * step : 32 * step + 32]
    tree[32 * position : 32 * position + 32] = leaf


def added_path(tree: bytearray, count: int, position: int) -> bytes:
    """Return the path that `add_path` has got for `position`."""
    return b"".join([_hash_at(tree, count, height, at) for height, at in _siblings(count, position)])


def _siblings(count: int, position: int) -> Iterator[tuple[int, int]]:
    """Yield the height of each hash in a path, and its first byte in a partial tree."""
    start = count
    height = 0
    while count > 1:
        if position ^ 1 < count:
            yield height, 32 * ((position ^ 1) << height if height < _UPPER_HEIGHT else start + (position ^ 1))
        start += count if height >= _UPPER_HEIGHT else 0
        position = position >> 1
        count = (count + 1) >> 1
        height = height + 1


def _hash_at(tree: bytearray, count: int, height: int, at: int) -> bytes:
    if not 0 < height < _UPPER_HEIGHT:
        return bytes(tree[at : at + 32])
    left = _hash_at(tree, count, height - 1, at)
    middle = at + (16 << height)
    right = _hash_at(tree, count, height - 1, middle) if middle < 32 * count else NO_HASH
    return left if right == NO_HASH else _parent_of(left + right)


def root_from_path(leaf: bytes, position: int, count: int, path: bytes) -> bytes | None:
    """Return the root to which `path` leads from `leaf`, or None if the path does not fit `position` and `count`."""
    if not 0 <= position < count or len(path) & 31:
        return None
    node = leaf
    at = 0
    index = position
    last = count - 1
    while last:
        if index ^ 1 <= last:
            sibling = path[at : at + 32]
            if len(sibling) != 32:
                return None
            pair = sibling + node if index & 1 else node + sibling
            node = _parent_of(pair)
            at += 32
        index >>= 1
        last >>= 1
    if at != len(path):
        return None
    return _root_above(node, count)
