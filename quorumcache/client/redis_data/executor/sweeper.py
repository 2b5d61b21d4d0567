"""Deletes the pages that no root points to.

A gateway frees the pages of its own commands within seconds. A regular *sweep* finds all others: those that a crashed
gateway left, and those of keys that a Python client deleted.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from quorumcache.client.exact.transaction import commit
from quorumcache.client.redis_data.database import Database
from quorumcache.client.redis_data.errors import Fault
from quorumcache.client.redis_data.executor.memory import ReplyMemory
from quorumcache.client.redis_data.executor.store import Loader, read_record, write_records
from quorumcache.client.redis_data.keyspace.pages import Pages
from quorumcache.client.redis_data.keyspace.view import NotLoaded, Snapshot, View
from quorumcache.client.redis_data.listings import stored_keys
from quorumcache.client.redis_data.records import (
    BODY_AT,
    OWNER,
    PAGE_PREFIX,
    VALUE_ID_BYTES,
    Record,
    head_of,
    id_in,
    page_key,
)
from quorumcache.core.client.exact.draft import Change
from quorumcache.core.client.outcome import Committed
from quorumcache.core.model import KEY_BYTES_MAX, PUT
from quorumcache.errors import QuorumCacheError

#: A replaced page stays this long, because other gateways may still be reading the previous root.
KEPT_S: Final = 1.0
#: A command gives up if it needs longer to write its pages.
STAGING_S_MAX: Final = 120.0
#: The time between two sweeps. It must exceed `STAGING_S_MAX`. Then a page that two sweeps have listed cannot belong to
#: a command that is still writing its pages.
PAGE_SWEEP_S: Final = 300.0
#: The limit of pages, and of values, that a gateway remembers. The sweep finds the others.
_REMEMBERED_MAX: Final = 100_000
#: A listing examines all keys of the nodes. The pause after it is this many times as long as the listing.
_LISTING_PAUSE: Final = 20
_LOG: Final = logging.getLogger(__name__)


class Sweeper:
    """Frees pages in the namespaces of `databases`."""

    def __init__(self, databases: Sequence[Database], new_limit: Callable[[], ReplyMemory]) -> None:
        self._databases = {database.strings.namespace: database for database in databases}
        self._new_limit = new_limit
        #: Replaced pages: since when, the database, and the slot.
        self._discarded: deque[tuple[float, Database, bytes]] = deque(maxlen=_REMEMBERED_MAX)
        #: Id of a committed value -> when it ends in cluster time, its database, and the slot of its root.
        self._ending: dict[bytes, tuple[int, Database, bytes]] = {}
        self._next_listing_s = 0.0
        #: Namespace -> the pages that the previous sweep listed, by the ids of their values.
        self._listed: dict[str, dict[bytes, set[bytes]]] = {}

    def note(self, view: View) -> None:
        """Remember the pages and values that a committed view has replaced, or has given an expiry time."""
        for slot, page in view.pages.items():
            if page.content is None:
                self.discard(page.database, [slot])
        for slot, record in view.roots.items():
            before, after = id_in(view.snapshot.roots[slot]), id_in(record)
            if before and before != after:
                self.expect_end(before, 0, view.names[slot].database, slot)
            if after and record.expires_at_us:
                self.expect_end(after, record.expires_at_us, view.names[slot].database, slot)

    def discard(self, database: Database, slots: list[bytes]) -> None:
        """Delete pages soon. No root may ever point to them again."""
        self._discarded.extend((time.monotonic(), database, slot) for slot in slots)

    def expect_end(self, value_id: bytes, at_us: int, database: Database, slot: bytes) -> None:
        """Plan to delete all pages of a committed value after it expires at `at_us`.

        `at_us` is 0 for a value that is already deleted or replaced.
        """
        if len(self._ending) < _REMEMBERED_MAX or value_id in self._ending:
            self._ending[value_id] = (at_us, database, slot)

    async def free_regularly(self) -> None:
        """Call `free` until the task is cancelled."""
        await _repeat(KEPT_S / 2, self.free)

    async def sweep_regularly(self) -> None:
        """Call `sweep` until the task is cancelled."""
        longest_s = max((each.strings.configuration.op_time_us / 1e6 for each in self._databases.values()), default=0)
        await _repeat(max(PAGE_SWEEP_S, STAGING_S_MAX + 30 * longest_s), self.sweep)

    async def free(self, *, at_once: bool = False) -> int:
        """Delete the remembered pages whose time has come, and return their number."""
        unused: dict[Database, list[bytes]] = {}
        while self._discarded and (at_once or self._discarded[0][0] + KEPT_S < time.monotonic()):
            _, database, slot = self._discarded.popleft()
            unused.setdefault(database, []).append(slot)
        began_s = time.monotonic()
        if at_once or began_s > self._next_listing_s:
            for database, value_ids in (await self._ended()).items():
                listed = await _pages_by_value(database)
                unused.setdefault(database, []).extend(slot for each in value_ids for slot in listed.get(each, ()))
            self._next_listing_s = began_s + min(PAGE_SWEEP_S, _LISTING_PAUSE * (time.monotonic() - began_s))
        for database, slots in unused.items():
            await write_records(database, [(slot, None) for slot in slots])
        return sum(map(len, unused.values()))

    async def _ended(self) -> dict[Database, list[bytes]]:
        ended: dict[Database, list[bytes]] = {}
        for value_id, (at_us, database, slot) in list(self._ending.items()):
            space = database.strings
            # Wait beyond the expiry, because a gateway with a slow clock or a slow commit may still extend it.
            if (
                at_us
                and space.cluster_us() < at_us + 2 * space.configuration.max_skew_us + space.configuration.op_time_us
            ):
                continue
            self._ending.pop(value_id, None)
            if not at_us or id_in(await read_record(database, slot)) != value_id:
                ended.setdefault(database, []).append(value_id)
        return ended

    async def sweep(self) -> None:
        """Delete the pages that the previous sweep has listed too, and that no root points to."""
        for namespace, database in self._databases.items():
            before, self._listed[namespace] = self._listed.get(namespace, {}), await _pages_by_value(database)
            for value_id, slots in self._listed[namespace].items():
                if old := slots & before.get(value_id, set()):
                    unused = await self._unused(database, value_id, old)
                    await write_records(database, [(slot, None) for slot in unused])

    async def _unused(self, database: Database, value_id: bytes, slots: set[bytes]) -> set[bytes]:
        """Return the pages among `slots` that the value with this id will never use again."""
        owner = (await read_record(database, database.hidden_slot(page_key(value_id, OWNER)))).data
        if not owner or len(owner) > KEY_BYTES_MAX:
            return slots
        slot = database.hidden_slot(owner)
        root = await read_record(database, slot)
        if id_in(root) == value_id:
            try:
                slots = slots - await self._used(database, root)
            except Fault:
                return set()  # The value has changed meanwhile, or is damaged.
        if not slots or root.data is None:
            return slots
        # A crashed gateway may have left an unfinished compare-and-set of a root that points to these pages. So write
        # the current root again. If this write succeeds, the crashed gateway's root can never win. After a conflict it
        # may have won, so the pages stay.
        rewrite = {slot: Change(PUT, root.data, root.expires_at_us)}
        result = await commit(database.strings, {slot: root.version}, rewrite)
        return slots if isinstance(result, Committed) else set()

    async def _used(self, database: Database, root: Record) -> set[bytes]:
        head, snapshot, limit = head_of(root.data), Snapshot(lambda slot: None), self._new_limit()
        assert head is not None
        assert root.data is not None
        try:
            while True:
                view = View(snapshot, 0)
                try:
                    numbers = Pages(view, database, head).numbers(root.data[BODY_AT:])
                except NotLoaded:
                    await Loader(database.strings, snapshot, limit).load_missing(view)
                else:
                    return {database.hidden_slot(page_key(head.id, number)) for number in (OWNER, *numbers)}
        finally:
            limit.end()


async def _pages_by_value(database: Database) -> dict[bytes, set[bytes]]:
    """Return the slots of all pages in the namespace, by the ids of their values."""
    found: dict[bytes, set[bytes]] = {}
    async for keys in stored_keys(database.strings, PAGE_PREFIX):
        for key in keys:
            if len(key) == len(page_key(bytes(VALUE_ID_BYTES), OWNER)):
                found.setdefault(key[len(PAGE_PREFIX) :][:VALUE_ID_BYTES], set()).add(database.hidden_slot(key))
    return found


async def _repeat(pause_s: float, work: Callable[[], Awaitable[object]]) -> None:
    while True:
        await asyncio.sleep(pause_s)
        try:
            await work()
        except (Fault, QuorumCacheError) as error:
            _LOG.warning("unused pages stay until a later sweep: %s", error)
