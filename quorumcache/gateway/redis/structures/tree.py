"""A counted B+tree in pages: `PagedMap` orders items by key, and `PagedList` by position.

    fields = PagedMap(pages, body)    # b"" is the empty tree
    fields.put(b"name", b"Ada")
    body = fields.save()              # writes the changed pages, and returns the top node

The caller stores the top node, so a small tree has no pages. A branch knows the number of items below each child, so
a position is as quick to find as a key.

Changes stay in memory until `save`, which splits the nodes that have grown too large. Nodes are never merged: a page is
freed when its last item goes (Johnson and Shasha, "B-trees with inserts and deletes: why free-at-empty is better than
merge-at-half", 1993).

Any writer of the cluster may have made the stored bytes, so each node is checked when it is read.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator
from itertools import accumulate
from os.path import commonprefix
from typing import Annotated, Final, Protocol, TypeVar

import msgspec

from quorumcache.gateway.redis.protocol.errors import DAMAGED, Fault

#: A larger node is split, if it has enough items.
PAGE_BYTES = 4096
ITEMS_MAX: Final = 1 << 24
#: A page has at most 1 MiB. It must have room for one item, or for the two keys between three children.
ITEM_BYTES_MAX: Final = 1023 << 10
KEY_BYTES_MAX: Final = 511 << 10
_HEIGHT_MAX: Final = 64
#: About how much an item or a child adds to the encoded node, besides its key and value.
_ITEM_BYTES: Final = 4
_CHILD_BYTES: Final = 14
_FIRST_SCAN_ITEMS: Final = 16

Item = tuple[bytes, bytes]
T = TypeVar("T")


class Pages(Protocol):
    """The pages of one value. `get` and `prefetch` may raise to have pages loaded; the tree is then thrown away."""

    def get(self, number: int, /) -> bytes:
        """Return a page."""

    def prefetch(self, numbers: list[int], /) -> None:
        """Load several pages in one round trip."""

    def put(self, number: int, data: bytes, /) -> int:
        """Replace a page, or add one if `number` is 0. Return its number, which may have changed."""

    def free(self, number: int, /) -> None:
        """Delete a page."""


def decoded(decoder: msgspec.msgpack.Decoder[T], data: bytes) -> T:
    """Return stored bytes as the type of `decoder`, or raise the error for a damaged value."""
    try:
        return decoder.decode(data)
    except (msgspec.DecodeError, RecursionError) as error:
        raise Fault(DAMAGED) from error


class _Node(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    """A leaf or a branch, as it is stored."""

    #: 0 for a leaf.
    height: Annotated[int, msgspec.Meta(ge=0, le=_HEIGHT_MAX)] = 0
    #: In a leaf, the keys of the items. In a branch, `keys[i]` is above each key of child i, and not above any key of
    #: child i + 1. All keys of a list are empty.
    keys: list[bytes] = []
    #: Only in a leaf.
    values: list[bytes] = []
    #: Only in a branch: the page of each child, and the number of items below it.
    children: list[Annotated[int, msgspec.Meta(ge=1, le=1 << 48)]] = []
    counts: list[Annotated[int, msgspec.Meta(ge=1)]] = []

    def count(self) -> int:
        return sum(self.counts) if self.height else len(self.values)

    def fits(self) -> bool:
        overhead = len(self.values) * _ITEM_BYTES + len(self.children) * _CHILD_BYTES
        return overhead + len(b"".join(self.keys)) + len(b"".join(self.values)) <= PAGE_BYTES

    def is_well_formed(self) -> bool:
        if self.height:
            has_shape = not self.values and len(self.children) == len(self.counts) == len(self.keys) + 1
        else:
            has_shape = not self.children and not self.counts and len(self.keys) == len(self.values)
        return has_shape and self.count() <= ITEMS_MAX and self.keys == sorted(self.keys)

    def spans(self, start: int, stop: int) -> Iterator[tuple[int, int, int]]:
        """Yield each child that has items from `start` to before `stop`: its index, and the range within it."""
        ends = list(accumulate(self.counts))
        for index in range(bisect_right(ends, start), bisect_left(ends, stop) + 1):
            first = ends[index] - self.counts[index]
            yield index, max(start - first, 0), min(stop, ends[index]) - first


_DECODER: Final = msgspec.msgpack.Decoder(_Node)
#: The way down to a leaf: each branch, and the index of the child to take.
_Path = list[tuple[_Node, int]]


class _Tree:
    """The part that maps and lists share: access by position, reading and saving. Positions count from 0."""

    def __init__(self, pages: Pages, body: bytes = b"") -> None:
        self._pages = pages
        self._nodes: dict[int, _Node] = {}
        self._changed: set[int] = set()
        #: The pages that any branch has named. A page with two parents would let a few bytes pose as a huge tree.
        self._named: set[int] = set()
        self._top = self._decode(body) if body else _Node()
        self._count = self._top.count()

    def __len__(self) -> int:
        return self._count

    def items(self, start: int = 0, stop: int = ITEMS_MAX) -> list[Item]:
        """Return the keys and values from position `start` to before `stop`."""
        found: list[Item] = []
        for leaf, low, high in self._cover([(start, stop)]):
            found += zip(leaf.keys[low:high], leaf.values[low:high], strict=True)
        return found

    def keys(self, start: int = 0, stop: int = ITEMS_MAX) -> list[bytes]:
        """Return the keys from position `start` to before `stop`."""
        return [key for leaf, low, high in self._cover([(start, stop)]) for key in leaf.keys[low:high]]

    def values(self, start: int = 0, stop: int = ITEMS_MAX) -> list[bytes]:
        """Return the values from position `start` to before `stop`."""
        return [value for leaf, low, high in self._cover([(start, stop)]) for value in leaf.values[low:high]]

    def items_at(self, positions: Iterable[int]) -> list[Item]:
        """Return the item at each of `positions`."""
        return [(leaf.keys[at], leaf.values[at]) for leaf, at, _ in self._cover((at, at + 1) for at in positions)]

    def scan(self, start: int = 0, stop: int = ITEMS_MAX, *, reverse: bool = False) -> Iterator[Item]:
        """Yield the same as `items`, for a search that may end early. Do not change the tree meanwhile."""
        start, stop, step = max(start, 0), min(stop, self._count), _FIRST_SCAN_ITEMS
        while start < stop:
            if reverse:
                yield from reversed(self.items(max(start, stop - step), stop))
                stop -= step
            else:
                yield from self.items(start, min(start + step, stop))
                start += step
            step *= 4

    def delete_range(self, start: int, stop: int) -> None:
        """Delete the items from position `start` to before `stop`. Leaves that go as a whole are not read."""
        start, stop = max(start, 0), min(stop, self._count)
        if start >= stop:
            return
        self._cover([(start, stop)], height=1)
        self._delete(self._top, start, stop)
        self._count -= stop - start
        if not self._count:
            self._top = _Node()

    def save(self) -> bytes:
        """Write the changed pages. Return the top node for the caller to store, or b"" if the tree is empty."""
        top = self._top
        while len(top.children) == 1 and (only := self._child(top, 0)).fits():
            self._free(top.children[0])
            top = only
        self._save_children(top)
        while not top.fits():
            parent = _Node(top.height + 1, children=[0], counts=[self._count])
            self._write(parent, 0, top)
            top = parent
        self._top = top
        return msgspec.msgpack.encode(top) if self._count else b""

    def _decode(self, data: bytes) -> _Node:
        node = decoded(_DECODER, data)
        expected = len(self._named) + len(node.children)
        self._named.update(node.children)
        if not node.is_well_formed() or len(self._named) != expected:
            raise Fault(DAMAGED)
        return node

    def _child(self, branch: _Node, index: int) -> _Node:
        page = branch.children[index]
        node = self._nodes.get(page)
        if node is None:
            node = self._decode(self._pages.get(page))
            if node.height != branch.height - 1 or node.count() != branch.counts[index]:
                raise Fault(DAMAGED)
            self._nodes[page] = node
        return node

    def _prefetch(self, pages: Iterable[int]) -> None:
        if missing := [page for page in dict.fromkeys(pages) if page not in self._nodes]:
            self._pages.prefetch(missing)

    def _cover(self, ranges: Iterable[tuple[int, int]], height: int = 0) -> list[tuple[_Node, int, int]]:
        """Return the nodes of `height` that hold `ranges`, each with its part of a range. Loads a level at a time."""
        clamped = ((max(start, 0), min(stop, self._count)) for start, stop in ranges)
        level = [(self._top, start, stop) for start, stop in clamped if start < stop]
        for _ in range(self._top.height - height):
            spans = [(node, *span) for node, start, stop in level for span in node.spans(start, stop)]
            self._prefetch(node.children[index] for node, index, _, _ in spans)
            level = [(self._child(node, index), start, stop) for node, index, start, stop in spans]
        return level

    def _mark(self, path: _Path, added: int) -> None:
        """Note that the leaf at the end of `path` changes, and gains `added` items."""
        if self._count + added > ITEMS_MAX:
            raise Fault(f"ERR a key holds at most {ITEMS_MAX:,} items. Spread them over several keys")
        self._count += added
        for branch, index in path:
            branch.counts[index] += added
            self._changed.add(branch.children[index])

    def _delete(self, node: _Node, start: int, stop: int) -> None:
        if not node.height:
            del node.keys[start:stop], node.values[start:stop]
            return
        for index, low, high in reversed(list(node.spans(start, stop))):
            left = node.counts[index] - (high - low)
            if left or node.height > 1:
                self._delete(self._child(node, index), low, high)
            if left:
                node.counts[index] = left
                self._changed.add(node.children[index])
            else:
                self._free(node.children.pop(index))
                del node.counts[index]
                if node.keys:
                    del node.keys[max(index - 1, 0)]

    def _free(self, page: int) -> None:
        self._pages.free(page)
        self._nodes.pop(page, None)
        self._changed.discard(page)

    def _save_children(self, branch: _Node) -> None:
        for page in sorted(self._changed.intersection(branch.children)):
            self._changed.remove(page)
            child = self._nodes.pop(page)
            self._save_children(child)
            self._write(branch, branch.children.index(page), child)

    def _write(self, branch: _Node, index: int, child: _Node) -> None:
        """Store `child` at `index` of `branch`, in as many pages as it needs."""
        parts, separators = _split(child)
        old = [branch.children[index]] + [0] * len(separators)
        pages = [self._pages.put(page, msgspec.msgpack.encode(part)) for page, part in zip(old, parts, strict=True)]
        self._nodes.update(zip(pages, parts, strict=True))
        branch.children[index : index + 1] = pages
        branch.counts[index : index + 1] = [part.count() for part in parts]
        branch.keys[index:index] = separators


def _split(node: _Node) -> tuple[list[_Node], list[bytes]]:
    """Halve `node` until each part fits a page or is too short to halve. Return the parts and the keys between them."""
    if (len(node.values) < 2 and len(node.children) < 4) or node.fits():
        return [node], []
    keys = node.keys
    if node.height:
        at = len(node.children) // 2
        left = _Node(node.height, keys[: at - 1], [], node.children[:at], node.counts[:at])
        right = _Node(node.height, keys[at:], [], node.children[at:], node.counts[at:])
        separator = keys[at - 1]
    else:
        ends = list(
            accumulate(len(key) + len(value) + _ITEM_BYTES for key, value in zip(keys, node.values, strict=True))
        )
        at = max(bisect_right(ends, ends[-1] // 2), 1)
        left, right = _Node(0, keys[:at], node.values[:at]), _Node(0, keys[at:], node.values[at:])
        separator = keys[at][: len(commonprefix([keys[at - 1], keys[at]])) + 1]  # noqa: RUF071
    (left_parts, left_keys), (right_parts, right_keys) = _split(left), _split(right)
    return left_parts + right_parts, [*left_keys, separator, *right_keys]


def _check_size(key: bytes, value: bytes) -> None:
    if len(key) > KEY_BYTES_MAX:
        raise Fault(f"ERR a field name or member has at most {KEY_BYTES_MAX >> 10} KiB")
    if len(key) + len(value) > ITEM_BYTES_MAX:
        raise Fault(f"ERR an item has at most {ITEM_BYTES_MAX >> 10:,} KiB. Split it, or store it elsewhere")


class PagedMap(_Tree):
    """Maps keys to values, in the order of the keys."""

    def __contains__(self, key: bytes) -> bool:
        return self.get(key) is not None

    def prefetch(self, keys: Iterable[bytes]) -> None:
        """Load the pages of `keys` together. Call this before a loop over many keys."""
        level = [(self._top, key) for key in keys]
        for _ in range(self._top.height):
            steps = [(node, bisect_right(node.keys, key), key) for node, key in level]
            self._prefetch(node.children[index] for node, index, _ in steps)
            level = [(self._child(node, index), key) for node, index, key in steps]

    def get(self, key: bytes) -> bytes | None:
        """Return the value of `key`, or None."""
        return self._find(key)[3]

    def put(self, key: bytes, value: bytes = b"") -> bytes | None:
        """Set the value of `key`. Return its previous value, or None."""
        _check_size(key, value)
        path, leaf, at, old = self._find(key)
        if old is None:
            self._mark(path, 1)
            leaf.keys.insert(at, key)
            leaf.values.insert(at, value)
        elif old != value:
            self._mark(path, 0)
            leaf.values[at] = value
        return old

    def pop(self, key: bytes) -> bytes | None:
        """Delete `key`. Return its value, or None."""
        path, leaf, at, old = self._find(key)
        if old is not None and len(leaf.keys) > 1:
            self._mark(path, -1)
            del leaf.keys[at], leaf.values[at]
        elif old is not None:
            position = self.rank(key)
            self.delete_range(position, position + 1)
        return old

    def rank(self, key: bytes) -> int:
        """Return how many keys are below `key`, which need not exist."""
        path, _, at, _ = self._find(key)
        return at + sum(sum(branch.counts[:index]) for branch, index in path)

    def _find(self, key: bytes) -> tuple[_Path, _Node, int, bytes | None]:
        """Return the path to the leaf for `key`, the leaf, the key's index there, and its value or None."""
        path, node = [], self._top
        while node.height:
            index = bisect_right(node.keys, key)
            path.append((node, index))
            node = self._child(node, index)
        at = bisect_left(node.keys, key)
        return path, node, at, node.values[at] if at < len(node.keys) and node.keys[at] == key else None


class PagedList(_Tree):
    """A sequence of values."""

    def insert(self, position: int, values: list[bytes]) -> None:
        """Insert `values` before `position`, which is at most the length of the list."""
        _check_size(b"", max(values, key=len, default=b""))
        path, leaf, at = self._find(position)
        self._mark(path, len(values))
        leaf.keys += [b""] * len(values)
        leaf.values[at:at] = values

    def replace(self, position: int, value: bytes) -> None:
        """Set the value at `position`, which has to exist."""
        _check_size(b"", value)
        path, leaf, at = self._find(position)
        self._mark(path, 0)
        leaf.values[at] = value

    def _find(self, position: int) -> tuple[_Path, _Node, int]:
        """Return the path to the leaf for `position`, the leaf, and the index there."""
        path, node = [], self._top
        while node.height:
            starts = [0, *accumulate(node.counts[:-1])]
            index = bisect_right(starts, position) - 1
            position -= starts[index]
            path.append((node, index))
            node = self._child(node, index)
        return path, node, position
