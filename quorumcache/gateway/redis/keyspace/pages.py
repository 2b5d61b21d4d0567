"""The pages of one large value, while one command works on it.

A commit is limited in size, and to one group of nodes. So `put` overwrites only a few pages, in the root's group.
Other pages get a new number. No stored root points to them, so they can be written before the commit.
"""

from __future__ import annotations

import secrets
from collections.abc import Iterable
from typing import Final

from quorumcache.core.model import slot_parts
from quorumcache.gateway.redis.database import Database
from quorumcache.gateway.redis.keyspace.records import DAMAGED, ID_BYTES, NUMBER_BYTES, PAGE_PREFIX, Head, page_key
from quorumcache.gateway.redis.keyspace.view import Listing, NotLoaded, PageWrite, View
from quorumcache.gateway.redis.protocol.errors import Fault

#: The limits for the pages that one commit overwrites.
OVERWRITTEN_MAX: Final = 128
OVERWRITTEN_BYTES_MAX: Final = 1 << 20
#: How many numbers are drawn to find one in the root's group.
_DRAWS_MAX: Final = 32


class Pages:
    """The pages of the value with `head`, whose root is in `root_slot`. Changes reach the view with `flush`."""

    def __init__(self, view: View, database: Database, root_slot: bytes, head: Head) -> None:
        self._view = view
        self._database = database
        self._root_slot = root_slot
        self._kind, self._id, self._revision, self.count, self.size_bytes = head
        #: Number -> content, or None for a freed page.
        self._changed: dict[int, bytes | None] = {}
        self._new: set[int] = set()

    def get(self, number: int) -> bytes:
        """Return the content of a page. Raises NotLoaded, and Fault if the page does not exist."""
        view = self._view
        if number in self._changed:
            content = self._changed[number]
        elif view.has_page(slot := self._slot(number), self._id):
            content = view.pages[slot].content if slot in view.pages else view.snapshot.pages[slot]
        else:
            raise NotLoaded
        if content is None:
            raise Fault(DAMAGED)
        return content

    def prefetch(self, numbers: Iterable[int]) -> None:
        """Raise NotLoaded unless all these pages are loaded. The missing ones are then loaded together."""
        found = [self._view.has_page(self._slot(number), self._id) for number in numbers if number not in self._changed]
        if not all(found):
            raise NotLoaded

    def put(self, number: int, content: bytes) -> int:
        """Replace a page, or add one if `number` is 0. Return the page's number, which may have changed."""
        is_kept = number != 0 and self._may_overwrite(number, len(content))
        if number:
            self.free(number)
        if not is_kept:
            number = self._draw()
        self._add(number, content)
        return number

    def free(self, number: int) -> None:
        """Delete a page. It need not be loaded: `size_bytes` then falls by the average size of a page."""
        view, slot = self._view, self._slot(number)
        is_loaded = number in self._changed or slot in view.pages or slot in view.snapshot.pages
        size = len(self.get(number)) if is_loaded else self.size_bytes // max(1, self.count)
        self.count = max(0, self.count - 1)
        self.size_bytes = max(0, self.size_bytes - size)
        self._changed[number] = None

    def copy_from(self, source: Pages) -> None:
        """Give a value without pages a copy of each page of `source`, under the same number. Raises NotLoaded."""
        if not source.count:
            return
        view = self._view
        stored = view.listed(Listing(source._database, PAGE_PREFIX + source._id, is_hidden=True))
        numbers = {int.from_bytes(key[-NUMBER_BYTES:]) for key in stored}
        for slot, page in view.pages.items():
            if page.value_id == source._id:
                number = int.from_bytes(slot_parts(slot)[1][-NUMBER_BYTES:])
                (numbers.discard if page.content is None else numbers.add)(number)
        if len(numbers) < source.count:
            raise Fault(DAMAGED)
        source.prefetch(numbers)
        self._id = secrets.token_bytes(ID_BYTES)
        self._new |= numbers
        for number in numbers:
            self._add(number, source.get(number))

    def flush(self) -> Head:
        """Give the changes to the view, and return the head for the root."""
        pages = self._view.pages
        self._revision += 1
        for number, content in self._changed.items():
            slot = self._slot(number)
            is_new = number in self._new or (slot in pages and pages[slot].is_new)
            if is_new and content is None:
                pages.pop(slot, None)
            else:
                pages[slot] = PageWrite(self._id, self._revision, content, is_new)
        self._changed, self._new = {}, set()
        return Head(self._kind, self._id, self._revision, self.count, self.size_bytes)

    def _slot(self, number: int) -> bytes:
        return self._database.hidden_slot(page_key(self._id, number))

    def _add(self, number: int, content: bytes) -> None:
        self._changed[number] = content
        self.count += 1
        self.size_bytes += len(content)

    def _may_overwrite(self, number: int, size: int) -> bool:
        view, slot = self._view, self._slot(number)
        if number in self._changed or slot in view.pages:
            return True
        if view.overwritten_count >= OVERWRITTEN_MAX or view.overwritten_bytes + size > OVERWRITTEN_BYTES_MAX:
            return False
        view.overwritten_count += 1
        view.overwritten_bytes += size
        return self._database.are_together(slot, self._root_slot)

    def _draw(self) -> int:
        self._id = self._id or secrets.token_bytes(ID_BYTES)
        for _ in range(_DRAWS_MAX):
            number = secrets.randbits(8 * NUMBER_BYTES) or 1
            if self._database.are_together(self._slot(number), self._root_slot):
                break
        self._new.add(number)
        return number
