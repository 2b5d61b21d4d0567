"""Reads and writes the records of exact databases in bulk. All methods raise Fault or the client's errors."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Any, Final

from quorumcache.client.exact.transaction import read_versions
from quorumcache.client.namespace.operations import Operations
from quorumcache.client.pipeline import ReadSlot, WriteSlot, run_pipeline
from quorumcache.client.redis_data.database import Database, Lookup, run_steps
from quorumcache.client.redis_data.errors import Fault
from quorumcache.client.redis_data.executor.memory import ReplyMemory
from quorumcache.client.redis_data.keyspace.view import Name, Snapshot, View
from quorumcache.client.redis_data.listings import all_keys
from quorumcache.client.redis_data.records import NO_RECORD, Record
from quorumcache.client.runtime.outcomes import error_of
from quorumcache.core.client.outcome import Decided, Failed, Found, Missed, Outcome
from quorumcache.core.client.transaction.marks import version_of
from quorumcache.core.model import DELETE, PUT, SALT_BYTES, header_expires_at, header_is_delete

#: The limit for all records that one batch loads.
LOADED_BYTES_MAX: Final = 256 << 20
_READS_MIN: Final = 16
_WRITES_MAX: Final = 256


def raise_if_failed(outcome: Outcome) -> None:
    """Raise the client's error for an operation that failed."""
    if type(outcome) is Failed:
        raise error_of(outcome)


def version_after(decided: Decided) -> bytes:
    """Return the version that a compare-and-set has written. The version of a deleted key is empty."""
    return b"" if header_is_delete(decided.header) else version_of(decided.header)


def record_of(header: bytes, salted: bytes) -> Record:
    """Return the record of an entry. `header` is empty if there is no entry."""
    return Record(salted[SALT_BYTES:], header_expires_at(header), version_of(header)) if header else NO_RECORD


def record_in(space: Operations, outcome: Outcome) -> Record | None:
    """Return the record that a read found, or None if the read failed or too few nodes vouch for its miss."""
    if type(outcome) is Found:
        return record_of(outcome.header, outcome.salted)
    return NO_RECORD if type(outcome) is Missed and outcome.vouchers >= space.configuration.q else None


def are_all_absent(space: Operations, outcomes: Sequence[Outcome | None]) -> bool:
    """Return whether each read has ended, and enough nodes vouch for its miss. None stands for a read in flight."""
    return all(outcome is not None and record_in(space, outcome) is NO_RECORD for outcome in outcomes)


async def read_record(database: Database, slot: bytes) -> Record:
    """Return the record in `slot`. Its `data` is None only if the nodes vouch that the slot is empty."""
    found = (await read_versions(database.strings, [slot]))[slot]
    return Record(found.value, found.expires_at_us, found.version)


async def write_records(database: Database, records: Sequence[tuple[bytes, bytes | None]]) -> None:
    """Write pairs of a slot and its content, each by itself. None deletes the slot."""
    space = database.strings
    for at in range(0, len(records), _WRITES_MAX):
        some = records[at : at + _WRITES_MAX]
        writes = [WriteSlot(space, slot, DELETE if data is None else PUT, data or b"") for slot, data in some]
        for outcome in await run_pipeline(space, writes):
            raise_if_failed(outcome)


class Loader:
    """Fills one snapshot."""

    def __init__(self, space: Operations, snapshot: Snapshot, limit: ReplyMemory) -> None:
        self.space = space
        self._snapshot = snapshot
        self._limit = limit
        self._loaded_bytes = 0
        #: Slot -> what the namespaces of type map and set have under the same key.
        self.outside: dict[bytes, Lookup] = {}

    async def load_missing(self, view: View) -> None:
        """Load everything that the commands missed in `view`."""
        snapshot = self._snapshot
        await self.load_roots(view.names)
        pages = view.missing_pages
        for (slot, database), outcome in zip(
            pages.items(), await self._read([[ReadSlot(s)] for s in pages]), strict=True
        ):
            snapshot.pages[slot] = (await self._record(database, slot, outcome[0])).data
        for slot in set(view.missing_items):
            (database, key), kind = view.names[slot], snapshot.roots[slot].outside
            ((whole,),) = await self._read([[ReadSlot(database.base_slot(kind, key))]])
            entries = sorted(database.names_in(whole).items())
            snapshot.items[slot] = {name: database.value_of(kind, entry) for name, entry in entries}
        for listing in set(view.missing_listings):
            snapshot.listings[listing] = await all_keys(*listing)

    async def load_roots(self, names: dict[bytes, Name], is_known: Callable[[bytes], bool] | None = None) -> None:
        """Load the keys among `names` that the snapshot lacks.

        If `is_known(slot)`, the key probably exists in the exact namespace. Its probes are then sent only if it does
        not. That suits commands that only read: a write needs the probes anyway (`write_outside` in commits.py).
        """
        roots = self._snapshot.roots
        wanted = [(slot, name) for slot, name in names.items() if slot not in roots]
        known = {slot for slot, _ in wanted if is_known(slot)} if is_known else ()
        rows = [[ReadSlot(slot), *(() if slot in known else part.probes(key))] for slot, (part, key) in wanted]
        for (slot, name), (outcome, *probed) in zip(wanted, await self._read(rows), strict=True):
            record = await self._record(name.database, slot, outcome)
            if slot not in known:
                await self.add_root(slot, name, record, probed)
            elif record.data is not None:
                roots[slot] = record
        if any(slot not in roots for slot in known):
            await self.load_roots(names)

    async def add_root(self, slot: bytes, name: Name, record: Record, probed: Sequence[Outcome]) -> None:
        """Add a key that was read. `probed` has the outcomes of its `Database.probes`, or nothing if none were sent."""
        database, key = name
        if database.collections:
            probed = probed or await run_pipeline(self.space, database.probes(key))
            (other,) = await run_steps(self.space, database.look_up_collections([key], probed))
            self.outside[slot] = other
            if record.data is None and other.found is not None:
                record = Record(None, header_expires_at(other.found.header), outside=other.kind)
        self._snapshot.roots[slot] = record

    def close(self) -> None:
        """Release the memory that the reads have reserved."""
        self._limit.end()

    def forget_roots(self) -> None:
        """Drop all that another client may have changed. Pages never change."""
        snapshot = self._snapshot
        snapshot.roots, snapshot.items, snapshot.listings = {}, {}, {}
        self._loaded_bytes = sum(len(page or b"") for page in snapshot.pages.values())

    async def _record(self, database: Database, slot: bytes, outcome: Outcome) -> Record:
        raise_if_failed(outcome)
        return record_in(self.space, outcome) or await read_record(database, slot)

    async def _read(self, rows: list[list[ReadSlot]]) -> list[list[Any]]:
        """Run the reads in `rows`, and return their outcomes in the same shape.

        The memory limit counts each row as one value. So only a row's first read may ask for a large value.
        """
        found: list[list[Any]] = []
        while len(found) < len(rows):
            some = rows[len(found) : len(found) + max(self._limit.reads_max, _READS_MIN)]
            turn = asyncio.Event()
            while not self._limit.may_read(len(some), turn.set):
                await turn.wait()
                turn.clear()
            outcomes = await run_pipeline(self.space, [read for row in some for read in row])
            self._limit.took(outcomes)
            self._loaded_bytes += sum(len(outcome.salted) for outcome in outcomes if type(outcome) is Found)
            if self._loaded_bytes > LOADED_BYTES_MAX:
                raise Fault(f"ERR these values have more than {LOADED_BYTES_MAX} bytes together: request less at once")
            rest = iter(outcomes)
            found += [[next(rest) for _ in row] for row in some]
        return found
