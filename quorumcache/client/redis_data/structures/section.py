"""Several maps in one tree. Each value is one tree, so its indexes share the body and the pages."""

from __future__ import annotations

from collections.abc import Iterable

from quorumcache.client.redis_data.structures.node import ITEMS_MAX
from quorumcache.client.redis_data.structures.tree import Item, PagedMap


class Section:
    """The items of `tree` whose keys begin with `prefix`, without that prefix. The methods are those of `PagedMap`."""

    def __init__(self, tree: PagedMap, prefix: bytes) -> None:
        self._tree = tree
        self._prefix = prefix

    def __len__(self) -> int:
        start, stop = self._in_tree(0, ITEMS_MAX)
        return max(stop - start, 0)

    def prefetch(self, keys: Iterable[bytes]) -> None:
        self._tree.prefetch(self._prefix + key for key in keys)

    def get(self, key: bytes) -> bytes | None:
        return self._tree.get(self._prefix + key)

    def put(self, key: bytes, value: bytes = b"") -> bytes | None:
        return self._tree.put(self._prefix + key, value)

    def pop(self, key: bytes) -> bytes | None:
        return self._tree.pop(self._prefix + key)

    def rank(self, key: bytes) -> int:
        return self._tree.rank(self._prefix + key) - self._tree.rank(self._prefix)

    def items(self, start: int = 0, stop: int = ITEMS_MAX) -> list[Item]:
        return self._stripped(self._tree.items(*self._in_tree(start, stop)))

    def items_at(self, positions: Iterable[int]) -> list[Item]:
        first = self._tree.rank(self._prefix)
        return self._stripped(self._tree.items_at(first + position for position in positions))

    def delete_range(self, start: int = 0, stop: int = ITEMS_MAX) -> None:
        self._tree.delete_range(*self._in_tree(start, stop))

    def _in_tree(self, start: int, stop: int) -> tuple[int, int]:
        stem = self._prefix.rstrip(b"\xff")
        first, end = self._tree.rank(self._prefix), self._tree.rank(stem[:-1] + bytes([stem[-1] + 1]))
        return first + max(start, 0), min(first + stop, end)

    def _stripped(self, items: list[Item]) -> list[Item]:
        length = len(self._prefix)
        return [(key[length:], value) for key, value in items]
