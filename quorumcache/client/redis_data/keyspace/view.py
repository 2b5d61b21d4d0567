"""A `Snapshot` has the records that were loaded for some commands. A `View` has their changes, until the commit.

Commands may run several times. A run notes the records that it misses, and the next run has a new view and finds them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import NamedTuple

from quorumcache.client.redis_data.database import Database
from quorumcache.client.redis_data.errors import Fault
from quorumcache.client.redis_data.records import NO_RECORD, Record, id_in
from quorumcache.client.redis_data.structures.tree import Decoded

#: A keyspace event: the database, the key, the event's name, and the session that caused it.
Event = tuple[int, bytes, bytes, int]


class NotLoaded(Exception):
    """Ends the run of a command that needs a page or a listing. Commands must not catch it."""


class Name(NamedTuple):
    """A client's key, and the part of the database that stores it."""

    database: Database
    key: bytes


class Snapshot:
    """Loaded records by slot. `cached(slot)` returns a page that need not be loaded, or None."""

    def __init__(self, cached: Callable[[bytes], bytes | None]) -> None:
        self.cached = cached
        self.roots: dict[bytes, Record] = {}
        #: None for a page that does not exist.
        self.pages: dict[bytes, bytes | None] = {}
        #: The fields or members of the roots with `Record.outside`.
        self.items: dict[bytes, dict[bytes, bytes]] = {}
        #: A database and a pattern -> the keys that match.
        self.listings: dict[Name, list[bytes]] = {}


class PageWrite(NamedTuple):
    """A new page, or a stored page that is freed. A freed page has the `content` None."""

    database: Database
    value_id: bytes
    content: bytes | None


class View:
    """One run of some commands over `snapshot`, at the cluster time `now_us`."""

    def __init__(self, snapshot: Snapshot, now_us: int) -> None:
        self.snapshot = snapshot
        self.now_us = now_us
        #: The slots of all keys that were used. The snapshot may lack some.
        self.names: dict[bytes, Name] = {}
        #: The commit succeeds only if these slots still have the snapshot's versions.
        self.read: set[bytes] = set()
        #: Slots that commands such as OBJECT have read. Eviction does not count that as a use.
        self.inspected: tuple[bytes, ...] = ()
        self.missing_pages: dict[bytes, Database] = {}
        self.missing_items: list[bytes] = []
        self.missing_listings: list[Name] = []
        self.roots: dict[bytes, Record] = {}
        self.pages: dict[bytes, PageWrite] = {}
        #: The tree that the running job opened last, and the one that the previous job left, each with its value's id.
        #: Jobs of a batch mostly use the same key, so they need not decode its tree again.
        self.open_tree: tuple[bytes, Decoded] | None = None
        self.left_tree: tuple[bytes, Decoded] | None = None
        #: Slots that may have items for waiting jobs, such as BLPOP. executor/attempt.py serves those jobs.
        self.ready: list[bytes] = []
        #: The salts of the written slots. They let a repeated commit recognise the writes of the first.
        self.salts: dict[bytes, bytes] = {}
        #: After the commit: the versions of the written slots.
        self.versions: dict[bytes, bytes] = {}
        self.events: list[Event] = []
        #: A key -> when it changes without a write, because one of its fields expires.
        self.changes_at_ms: dict[bytes, int] = {}
        self.callbacks: list[Callable[[], object]] = []

    @property
    def is_complete(self) -> bool:
        """Whether the snapshot had all that the commands asked for. Otherwise their results mean nothing."""
        is_missing = self.missing_pages or self.missing_items or self.missing_listings
        return not is_missing and self.names.keys() <= self.snapshot.roots.keys()

    def root(self, slot: bytes) -> Record:
        """Return the record of a key. A key that is not loaded counts as absent, so one run finds many such keys."""
        if slot in self.roots:
            return self.roots[slot]
        self.read.add(slot)
        return self.snapshot.roots.get(slot, NO_RECORD)

    def put_root(self, slot: bytes, record: Record) -> None:
        """Change the record of a key."""
        self.roots[slot] = record
        self.ready.append(slot)

    def has_page(self, slot: bytes, database: Database) -> bool:
        """Return whether a page is loaded. If not, note that it is missing."""
        if slot in self.pages or slot in self.snapshot.pages:
            return True
        content = self.snapshot.cached(slot)
        if content is None:
            self.missing_pages[slot] = database
            return False
        self.snapshot.pages[slot] = content
        return True

    def page(self, slot: bytes) -> bytes | None:
        """Return a page, or None if it is not loaded or does not exist."""
        return self.pages[slot].content if slot in self.pages else self.snapshot.pages.get(slot)

    def new_pages(self) -> list[tuple[bytes, bytes]]:
        """Return the slots and contents of the new pages, except for values that were deleted again."""
        live = set(map(id_in, self.roots.values()))
        return [(slot, page.content) for slot, page in self.pages.items() if page.content and page.value_id in live]

    def checkpoint(self) -> Callable[[], None]:
        """Return a function that undoes all later changes."""
        saved = dict(self.roots), dict(self.pages), list(self.events), list(self.callbacks)

        def undo() -> None:
            self.roots, self.pages, self.events, self.callbacks = saved

        return undo


def names_of(database: Database, keys: Iterable[bytes]) -> dict[bytes, Name]:
    """Return keys by their slots. Invalid keys are left out: the command refuses them when it runs."""
    names = {}
    for key in keys:
        part = database.part_of(key)
        try:
            names[part.exact_slot(key)] = Name(part, key)
        except Fault:
            continue
    return names
