"""Reads a stored value outside of the executor, whatever its type."""

from collections.abc import Callable
from typing import NoReturn

from quorumcache.core.model import VALUE_BYTES_MAX
from quorumcache.driver.values.envelope import LONG_STRING_MAGIC
from quorumcache.redis_store.structures.long_string import LongString
from quorumcache.redis_store.structures.tree import Decoded, PagedMap, PageSource


def page_numbers(pages: PageSource, body: bytes) -> list[int]:
    """Return the numbers of all pages below a root's `body`. Only the branches of a tree are read."""
    return (LongString if body.startswith(LONG_STRING_MAGIC) else PagedMap)(pages, body).page_numbers()


class ReadOnlyPages:
    """The `PageSource` of a value that is only read. `load(numbers)` returns the contents of pages, or raises."""

    record_bytes_max = VALUE_BYTES_MAX
    lacks_room = False

    def __init__(self, load: Callable[[list[int]], dict[int, bytes]]) -> None:
        self._load = load
        self._loaded: dict[int, bytes] = {}

    def prefetch(self, numbers: list[int], /) -> None:
        self._loaded = self._load(numbers)

    def get(self, number: int, /) -> bytes:
        if number not in self._loaded:
            self.prefetch([number])
        return self._loaded[number]

    def put(self, number: int, data: bytes, /) -> NoReturn:
        raise AssertionError("a value that is only read writes no page")

    def free(self, number: int, /) -> NoReturn:
        raise AssertionError("a value that is only read frees no page")

    def take_decoded(self) -> None:
        return None

    def leave_decoded(self, parts: Decoded, /) -> None:
        return None
