"""Writes the changes of a complete view to the cluster."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager

from quorumcache.client.exact.transaction import commit
from quorumcache.client.pipeline import WriteSlot, run_pipeline
from quorumcache.client.redis_data.database import Database
from quorumcache.client.redis_data.errors import Fault
from quorumcache.client.redis_data.executor.job import TooLarge
from quorumcache.client.redis_data.executor.store import (
    Loader,
    raise_if_failed,
    write_records,
)
from quorumcache.client.redis_data.executor.sweeper import STAGING_S_MAX, Sweeper
from quorumcache.client.redis_data.keyspace.view import Snapshot, View
from quorumcache.client.redis_data.records import evictable_salt
from quorumcache.core.client.exact.draft import Change
from quorumcache.core.client.outcome import Committed
from quorumcache.core.client.transaction.marks import Content
from quorumcache.core.model import DELETE, PUT
from quorumcache.errors import InvalidValue, OutcomeUnknown, QuorumCacheError, Unavailable


async def commit_view(view: View, sweeper: Sweeper, *, is_rename: bool) -> dict[bytes, bytes] | None:
    """Write the new pages, then commit the roots. Return their versions, or None after a conflict."""
    snapshot, changes = view.snapshot, changes_of(view)
    # A read of one root and its pages is consistent without a commit. The exception is a missing page, which probably
    # means that the root has changed.
    if not changes and len(view.read) <= 1 and not snapshot.items and None not in snapshot.pages.values():
        return {}
    database, pages = database_of(view), view.new_pages()
    unused = [slot for slot, _ in pages]
    try:
        await _stage(database, pages)
        expected = {slot: snapshot.roots[slot].version for slot in view.read}
        result = await commit(database.strings, expected, changes)
    except InvalidValue as error:
        if is_rename and not view.pages:
            return await _rename_in_two_steps(database, snapshot, changes)
        sweeper.discard(database, unused)
        raise TooLarge(f"ERR too large for one atomic step: {error}") from None
    except QuorumCacheError as error:
        if not isinstance(error, OutcomeUnknown):
            sweeper.discard(database, unused)
        raise
    if isinstance(result, Committed):
        return result.versions
    sweeper.discard(database, unused)
    return None


async def write_outside(view: View, loader: Loader) -> None:
    """Update the namespaces of type map and set after a commit.

    Delete the keys there that the commit has replaced. For keys that stay there, set the expiry time.
    """
    with _after_commit():
        for slot in view.roots.keys() - loader.outside.keys():
            await loader.add_root(slot, view.names[slot], view.snapshot.roots[slot], ())
    writes = [
        WriteSlot(space, base, PUT, b"", record.expires_at_us) if record.outside else WriteSlot(space, base, DELETE)
        for slot, record in view.roots.items()
        if slot in loader.outside
        for space, base in loader.outside[slot].slots
    ]
    with _after_commit():
        for outcome in await run_pipeline(loader.space, writes):
            raise_if_failed(outcome)


async def repeat_commit(view: View, loader: Loader) -> dict[bytes, bytes] | None:
    """Send a commit again whose outcome is unknown. Return the written versions, or None if it stays unknown.

    Both commits replace the same versions, so the second has a conflict if the first has taken effect.
    """
    roots, changes = view.snapshot.roots, changes_of(view)
    expected = {slot: roots[slot].version for slot in view.names}
    result = await commit(database_of(view).strings, expected, changes)
    versions = {
        slot: Content(change.salt + change.value, change.expires_at_us).version if change.kind == PUT else b""
        for slot, change in changes.items()
    }
    if not isinstance(result, Committed) and not any(
        now.version and now.version == versions.get(slot) for slot, now in result.current.items()
    ):
        return None
    await write_outside(view, loader)
    return versions


def changes_of(view: View) -> dict[bytes, Change]:
    """Return the writes of roots that a complete view needs."""
    loaded = view.snapshot.roots
    return {
        slot: Change(DELETE)
        if record.data is None
        else Change(PUT, record.data, record.expires_at_us, view.salts.setdefault(slot, evictable_salt()))
        for slot, record in view.roots.items()
        if record.data is not None or loaded[slot].data is not None or slot not in view.read
    }


def database_of(view: View) -> Database:
    """Return a database with the namespace of all keys in `view`. Raises TooLarge if they are in several."""
    databases = {name.database.strings.namespace: name.database for name in view.names.values()}
    if len(databases) > 1:
        raise TooLarge(f"ERR all keys of one atomic step have to be in one namespace, not in {' and '.join(databases)}")
    return databases.popitem()[1]


async def _rename_in_two_steps(
    database: Database, snapshot: Snapshot, changes: dict[bytes, Change]
) -> dict[bytes, bytes] | None:
    """Write the new key, then delete the old one unless it was written meanwhile. Return None after a conflict."""
    (new, put), (old, delete) = changes.items()
    result = await commit(database.strings, {new: snapshot.roots[new].version}, {new: put})
    if not isinstance(result, Committed):
        return None
    with _after_commit():
        if not isinstance(await commit(database.strings, {old: snapshot.roots[old].version}, {old: delete}), Committed):
            raise Fault("another client has used the old key")
    return result.versions | {old: b""}


async def _stage(database: Database, pages: list[tuple[bytes, bytes]]) -> None:
    """Write new pages. No root points to them yet, so after any error the commands have had no effect."""
    if not pages:
        return
    try:
        async with asyncio.timeout(STAGING_S_MAX):
            await write_records(database, pages)
    except TimeoutError:
        raise Unavailable(
            f"nothing was changed: {len(pages)} pages take too long to write. Split the command"
        ) from None
    except OutcomeUnknown as error:
        raise Unavailable(f"nothing was changed, because a page was not confirmed ({error})") from None


@contextmanager
def _after_commit() -> Iterator[None]:
    """Turn errors into OUTCOMEUNKNOWN, because they would otherwise claim that nothing was written."""
    try:
        yield
    except (Fault, QuorumCacheError) as error:
        raise Fault(f"OUTCOMEUNKNOWN written, but an older value may still be there: {error}") from None
