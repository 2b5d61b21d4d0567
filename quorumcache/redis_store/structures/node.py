"""The nodes of the paged tree (tree.py) and their edits, in the form in which they are stored."""

from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from itertools import accumulate, takewhile
from typing import Annotated, Final

import msgspec

from quorumcache.redis_store.errors import DAMAGED, ErrorReply

ITEMS_MAX: Final = 1 << 24
_HEIGHT_MAX: Final = 64
#: About how much an item or a child adds to the encoded node, besides its key and value.
_ITEM_BYTES: Final = 4
_CHILD_BYTES: Final = 14

PageNumber = Annotated[int, msgspec.Meta(ge=1, le=1 << 48)]


class Edit(msgspec.Struct, array_like=True, omit_defaults=True, forbid_unknown_fields=True):
    """A change by which a node gains `added` items, or loses some if that is negative.

    In a leaf, `keys` and `values` replace items from index `at` on. In a branch, the count of child `at` changes, and
    the child goes if it becomes empty.
    """

    at: Annotated[int, msgspec.Meta(ge=0)]
    added: int
    keys: list[bytes] = []
    values: list[bytes] = []


class TreeNode(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    """A leaf or a branch, as it is stored."""

    #: 0 for a leaf.
    height: Annotated[int, msgspec.Meta(ge=0, le=_HEIGHT_MAX)] = 0
    #: In a leaf, the keys of the items. In a branch, `keys[i]` is above each key of child i, and not above any key of
    #: child i + 1. All keys of a list are empty.
    keys: list[bytes] = []
    #: Only in a leaf.
    values: list[bytes] = []
    #: Only in a branch: the page of each child, and the number of items below it.
    children: list[PageNumber] = []
    counts: list[Annotated[int, msgspec.Meta(ge=1)]] = []

    def count(self) -> int:
        return sum(self.counts) if self.height else len(self.values)

    def size_bytes(self) -> int:
        overhead = len(self.values) * _ITEM_BYTES + len(self.children) * _CHILD_BYTES
        return overhead + len(b"".join(self.keys)) + len(b"".join(self.values))

    def is_well_formed(self) -> bool:
        if self.height:
            has_shape = not self.values and len(self.children) == len(self.counts) == len(self.keys) + 1
        else:
            has_shape = not self.children and not self.counts and len(self.keys) == len(self.values)
        return has_shape and self.count() <= ITEMS_MAX and self.keys == sorted(self.keys)

    def apply(self, edit: Edit) -> None:
        at = edit.at
        if len(edit.keys) != len(edit.values) or (self.height and at >= len(self.counts)):
            raise ErrorReply(DAMAGED)
        if not self.height:
            stop = at + len(edit.values) - edit.added
            self.keys[at:stop], self.values[at:stop] = edit.keys, edit.values
        elif self.counts[at] + edit.added > 0:
            self.counts[at] += edit.added
        else:
            del self.counts[at], self.children[at]
            if self.keys:
                del self.keys[max(at - 1, 0)]

    def spans(self, start: int, stop: int) -> Iterator[tuple[int, int, int]]:
        """Yield each child that has items from `start` to before `stop`: its index, and the range within it."""
        ends = list(accumulate(self.counts))
        for index in range(bisect_right(ends, start), bisect_left(ends, stop) + 1):
            first = ends[index] - self.counts[index]
            yield index, max(start - first, 0), min(stop, ends[index]) - first


def split(node: TreeNode, page_bytes: int) -> tuple[list[TreeNode], list[bytes]]:
    """Halve `node` until each part fits a page or is too short to halve. Return the parts and the keys between them."""
    if (len(node.values) < 2 and len(node.children) < 4) or node.size_bytes() <= page_bytes:
        return [node], []
    keys = node.keys
    if node.height:
        at = len(node.children) // 2
        left = TreeNode(node.height, keys[: at - 1], [], node.children[:at], node.counts[:at])
        right = TreeNode(node.height, keys[at:], [], node.children[at:], node.counts[at:])
        separator = keys[at - 1]
    else:
        ends = list(
            accumulate(len(key) + len(value) + _ITEM_BYTES for key, value in zip(keys, node.values, strict=True))
        )
        at = max(bisect_right(ends, ends[-1] // 2), 1)
        left = TreeNode(0, keys[:at], node.values[:at])
        right = TreeNode(0, keys[at:], node.values[at:])
        common = takewhile(lambda pair: pair[0] == pair[1], zip(keys[at - 1], keys[at], strict=False))
        separator = keys[at][: len(list(common)) + 1]
    (left_parts, left_keys), (right_parts, right_keys) = split(left, page_bytes), split(right, page_bytes)
    return left_parts + right_parts, [*left_keys, separator, *right_keys]
