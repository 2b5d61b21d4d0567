"""Lists and deletes keys by their prefix. For maps and sets, the moved keys follow after the others (location.py)."""

import asyncio
from collections.abc import Callable
from typing import Final

from quorumcache.client.collections.any_type import handle_of
from quorumcache.client.collections.location import moved_among, root_namespace
from quorumcache.driver import listing
from quorumcache.driver.cursor import prefix_bytes
from quorumcache.driver.namespace.operations import Operations
from quorumcache.driver.scopes.scope import as_barrier
from quorumcache.driver.values.arguments import Key

#: The start of a cursor in the exact namespace. No other cursor has this character.
_IN_ROOTS: Final = "~"


@as_barrier
async def scan(
    operations: Operations, prefix: Key, limit: int, cursor: str | None, *, to_delete: bool = False
) -> listing.Page:
    """Return one page of keys, as `Client.scan` describes."""
    keys: list[Key] = []
    if not (isinstance(cursor, str) and cursor.startswith(_IN_ROOTS) and _is_shareable(operations)):
        page = await listing.scan(operations, prefix, limit, cursor, to_delete=to_delete)
        if root_namespace(operations, prefix_bytes(prefix)) is None:
            return page
        keys = await _living(operations, page.keys, in_roots=False)
        cursor = page.cursor or _IN_ROOTS
        if page.cursor or len(keys) == limit:
            return listing.Page(keys, cursor)
    if (exact := root_namespace(operations, prefix_bytes(prefix))) is None:
        return listing.Page(keys, None)
    page = await listing.scan(
        operations.with_settings(name=exact), prefix, limit - len(keys), cursor[1:] or None, to_delete=to_delete
    )
    return listing.Page(
        keys + await _living(operations, page.keys, in_roots=True), page.cursor and _IN_ROOTS + page.cursor
    )


def _is_shareable(operations: Operations) -> bool:
    """Return whether the namespace may have moved keys, perhaps in an epoch that the client has yet to learn."""
    return operations.namespace in operations.configuration.shareable_namespaces


async def _living(operations: Operations, keys: list[Key], *, in_roots: bool) -> list[Key]:
    moved = await moved_among(operations, list(map(prefix_bytes, keys)))
    return [key for key in keys if (prefix_bytes(key) in moved) == in_roots]


class FieldPages(listing.Pages):
    """Goes through all pages of `scan`."""

    async def _page(self) -> listing.Page:
        if not _is_shareable(self._operations):
            return await super()._page()
        return await scan(self._operations, self._prefix, listing.LIMIT, self._cursor)


@as_barrier
async def delete_listed(operations: Operations, prefix: Key, is_wanted: Callable[[bytes], object] = bool) -> int:
    """Delete the keys that begin with `prefix` and that `is_wanted` accepts. Return their number."""
    deleted = 0
    if root_namespace(operations, start := prefix_bytes(prefix)) is None:
        deleted = await listing.delete_listed(operations, prefix, is_wanted)
        if root_namespace(operations, start) is None:  # The listing may have led to a later epoch.
            return deleted
    cursor = None
    while True:
        page = await scan(operations, start, listing.LIMIT, cursor, to_delete=True)
        deletions = [handle_of(operations, key).delete() for key in page.keys if is_wanted(prefix_bytes(key))]
        for error in await asyncio.gather(*deletions, return_exceptions=True):
            if error is not None:
                raise error
        deleted += len(deletions)
        if (cursor := page.cursor) is None:
            return deleted
