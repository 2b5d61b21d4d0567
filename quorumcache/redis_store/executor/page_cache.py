"""Keeps the pages that were used last. A page never changes, so a cached page is never out of date."""

from collections import OrderedDict
from typing import Final

CACHED_BYTES_MAX: Final = 64 << 20
_OVERHEAD_BYTES: Final = 200


class PageCache:
    """Pages by slot, up to `CACHED_BYTES_MAX`."""

    def __init__(self) -> None:
        self._pages: OrderedDict[bytes, bytes] = OrderedDict()
        self._bytes = 0

    def get(self, slot: bytes) -> bytes | None:
        """Return a page, or None if the cache lacks it."""
        content = self._pages.get(slot)
        if content is not None:
            self._pages.move_to_end(slot)
        return content

    def put(self, slot: bytes, content: bytes | None) -> None:
        """Keep a page. None removes it."""
        if slot in self._pages:
            self._bytes -= len(self._pages.pop(slot)) + _OVERHEAD_BYTES
        if content is not None:
            self._pages[slot] = content
            self._bytes += len(content) + _OVERHEAD_BYTES
        while self._bytes > CACHED_BYTES_MAX:
            self._bytes -= len(self._pages.popitem(last=False)[1]) + _OVERHEAD_BYTES
