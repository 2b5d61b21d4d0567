"""A `Snapshot` has the records that were loaded for some commands. A `View` has their changes, until the commit.

Commands may run several times. A run notes the records that it misses, and the next run has a new view and finds them.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from quorumcache.gateway.redis.database import Database
from quorumcache.gateway.redis.keyspace.records import ABSENT, Record


class NotLoaded(Exception):
    """Ends the run of a command that needs a page or a listing. Commands must not catch it."""


class Name(NamedTuple):
    """A client's key, and the part of the database that stores it."""

    database: Database
    key: bytes


class Listing(NamedTuple):
    """A request for the keys with a prefix: hidden keys as they are stored, or else clients' keys."""

    database: Database
    prefix: bytes
    is_hidden: bool


class Snapshot:
    """Loaded records by slot. `cached(slot, value id)` returns a page that need not be loaded, or None."""

    def __init__(self, cached: Callable[[bytes, bytes], bytes | None]) -> None:
        self.cached = cached
        self.roots: dict[bytes, Record] = {}
        #: None for a page that the cluster has lost.
        self.pages: dict[bytes, bytes | None] = {}
        #: The fields or members of the roots with `Record.outside`.
        self.items: dict[bytes, dict[bytes, bytes]] = {}
        self.listings: dict[Listing, list[bytes]] = {}


class PageWrite(NamedTuple):
    """A changed page. `content` is None if the page is freed. No stored root points to a page that `is_new`."""

    value_id: bytes
    revision: int
    content: bytes | None
    is_new: bool


class View:
    """One run of some commands over `snapshot`, at the cluster time `now_us`."""

    def __init__(self, snapshot: Snapshot, now_us: int) -> None:
        self.snapshot = snapshot
        self.now_us = now_us
        #: The slots of all keys that were used. The snapshot may lack some.
        self.names: dict[bytes, Name] = {}
        #: Slot -> the id of the page's value.
        self.missing_pages: dict[bytes, bytes] = {}
        self.missing_items: set[bytes] = set()
        self.missing_listings: set[Listing] = set()
        self.roots: dict[bytes, Record] = {}
        #: The slots of `roots`, once for each write.
        self.written: list[bytes] = []
        self.pages: dict[bytes, PageWrite] = {}
        #: The number and size of the stored pages that are overwritten.
        self.overwritten_count = self.overwritten_bytes = 0
        #: Keyspace events: database, key, event, session.
        self.events: list[tuple[int, bytes, bytes, int]] = []
        self.callbacks: list[Callable[[], object]] = []

    def root(self, slot: bytes) -> Record:
        """Return the record of a key. A key that is not loaded counts as absent, so one run finds many such keys."""
        return self.roots.get(slot) or self.snapshot.roots.get(slot) or ABSENT

    def put_root(self, slot: bytes, record: Record) -> None:
        """Change the record of a key."""
        self.roots[slot] = record
        self.written.append(slot)

    def has_page(self, slot: bytes, value_id: bytes) -> bool:
        """Return whether a page is loaded. If not, note that it is missing."""
        if slot in self.pages or slot in self.snapshot.pages:
            return True
        content = self.snapshot.cached(slot, value_id)
        if content is None:
            self.missing_pages[slot] = value_id
            return False
        self.snapshot.pages[slot] = content
        return True

    def listed(self, listing: Listing) -> list[bytes]:
        """Return the keys of a listing, without the changes of this view. Raises NotLoaded."""
        if listing not in self.snapshot.listings:
            self.missing_listings.add(listing)
            raise NotLoaded
        return self.snapshot.listings[listing]
