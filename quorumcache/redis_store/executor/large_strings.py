"""Puts strings into pages if the marks of a step have no room for them (docs/internals/redis-storage.md).

A mark holds a key's old and new value. Of a string in pages, it holds only the root.
"""

from typing import Final, NamedTuple

from quorumcache.core.client.transaction import marks
from quorumcache.driver.values.envelope import has_label, into_pages, present
from quorumcache.redis_store.executor.commits import changes_of, database_of
from quorumcache.redis_store.keyspace.pages import ValuePages
from quorumcache.redis_store.keyspace.view import Name, View
from quorumcache.redis_store.records import STRING, Head, Record, kind_in, pack_root
from quorumcache.redis_store.structures.long_string import store_in_pages

#: Upper bounds of the root of a string of 1 MiB, of a mark without values and keys, and of the frame of a key in it.
_ROOT_BYTES: Final = 256
_MARK_BYTES: Final = 256
_KEY_FRAME_BYTES: Final = 3


class Oversized(NamedTuple):
    """The slots whose stored strings have to go into pages, and those whose new strings have to."""

    old: list[bytes]
    new: list[bytes]


def oversized_in(view: View) -> Oversized | None:
    """Return the strings that keep a complete view from being one commit, or None if pages would not help.

    New strings go first, because an old one takes a commit of its own. Then the largest go first.
    """
    slots = list(changes_of(view))
    names_bytes = sum(len(slot) + _KEY_FRAME_BYTES for slot in slots) + max(map(len, slots), default=0)
    mark_bytes_max = database_of(view).strings.own_bytes_max - _MARK_BYTES - names_bytes
    old, new = view.snapshot.roots, view.roots
    sizes = {slot: len(old[slot].data or b"") + len(new[slot].data or b"") for slot in slots}
    found = Oversized([], [])
    candidates = [
        (saved_bytes, slot, chosen)
        for records, chosen in ((new, found.new), (old, found.old))
        for saved_bytes, slot in sorted(((_saved_bytes(records[slot]), slot) for slot in slots), reverse=True)
        if saved_bytes
    ]
    others = []
    for saved_bytes, slot, chosen in candidates:
        if sizes[slot] > mark_bytes_max:
            sizes[slot] -= saved_bytes
            chosen.append(slot)
        else:
            others.append((saved_bytes, slot, chosen))
    excess_bytes = sum(sizes.values()) - marks.WRITTEN_BYTES_MAX
    for saved_bytes, slot, chosen in others:
        if excess_bytes > 0:
            excess_bytes -= saved_bytes
            chosen.append(slot)
    return found if excess_bytes <= 0 and max(sizes.values(), default=0) <= mark_bytes_max else None


def put_in_pages(view: View, slot: bytes, name: Name) -> None:
    """Let `view` store the string in `slot` in pages. Clients see the same value and expiry time."""
    record = view.root(slot)
    content, ends_us = into_pages(record.data or b"")
    pages = ValuePages(view, name.database, Head(STRING))
    body = store_in_pages(pages, content)
    expires_at_us = min(filter(None, (ends_us, record.expires_at_us)), default=0)
    view.names[slot] = name
    view.read.add(slot)  # A sweep stops a late root by changing the version that its commit expects.
    view.put_root(slot, Record(pack_root(pages.flush(name.key), body), expires_at_us))


def _saved_bytes(record: Record) -> int:
    """Return how much smaller a record gets in pages: 0 unless it is a string that pages can hold."""
    data = record.data or b""
    if len(data) <= _ROOT_BYTES or kind_in(data) is not None:
        return 0
    looks_labelled = not has_label(data) and has_label(present(data).data or b"")
    return 0 if looks_labelled else len(data) - _ROOT_BYTES
