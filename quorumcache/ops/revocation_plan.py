"""Describes each untrusted key of a leaked writer in a row of a plan, and compares a plan with the cluster.

It writes nothing.
"""

from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from hashlib import blake2b
from itertools import groupby
from typing import Final

from quorumcache.core.client.transaction.marks import Content
from quorumcache.core.model import SALT_BYTES, Entry, slot_parts
from quorumcache.core.types import FIELD_TYPES
from quorumcache.driver.namespace.operations import Operations, operations_of
from quorumcache.driver.values import envelope
from quorumcache.errors import CannotOpen
from quorumcache.files.data_keys import DataKeys
from quorumcache.ops import rewrite
from quorumcache.ops.backup_file import BackupKey
from quorumcache.ops.paged_values import PagesMissing, plain_page_slots
from quorumcache.ops.plan_file import BACKUP, DROP, KEEP, Row, quoted
from quorumcache.ops.stored_keys import KeyReader, Source, Stored
from quorumcache.ops.trusted_entries import Judge, Trust, check_may_list, has_name, key_of, key_slots
from quorumcache.redis_store.records import BODY_AT, head_of

#: A cell shows so much of a value.
CELL_CHARS_MAX: Final = 500
_YEAR_9999_S: Final = 253_402_300_799


@dataclass
class Choices:
    """A plan's choices for the present entries."""

    #: The headers of the entries and pages to keep.
    kept: set[bytes] = field(default_factory=set)
    #: The headers of the keys that get their value from the backup.
    set_back: set[bytes] = field(default_factory=set)
    #: The slots of the keys that are left to the revocation.
    dropped: set[bytes] = field(default_factory=set)
    #: The slots of the keys that are not as in the plan.
    changed: set[bytes] = field(default_factory=set)


class Planner:
    """Looks at the keys of the retired `writer`. `data_keys` open encrypted values."""

    def __init__(self, source: Source, writer: bytes, trust: Trust, data_keys: DataKeys | None) -> None:
        self._source = source
        self._backup = trust.backup
        self._judge = Judge(source, writer, trust)
        self._data_keys = data_keys

    async def rows(self, namespaces: Sequence[str], show: Callable[[str], None]) -> AsyncIterator[Row]:
        """Yield a row for each untrusted key, with the choice that `keep-data` makes without a plan."""
        await operations_of(self._source.client).open()
        for name in namespaces:
            reader = self._source.reader(name)
            check_may_list(reader.operations)
            count = 0
            async for slots in key_slots(reader):
                async for stored in reader.read([slot for slot in slots if has_name(reader.operations, slot)]):
                    if await self._untrusted(reader, stored):
                        yield self._row(reader.operations, stored)
                count += len(slots)
                show(f"{name}: looked at {count:,} keys")

    async def choices(self, plan: Sequence[Row], show: Callable[[str], None]) -> Choices:
        """Read the keys of `plan`. A key that an earlier run has settled does not count as changed."""
        choices = Choices()
        rows = {row.slot: row for row in plan}
        for name, slots in groupby(sorted(rows), lambda slot: slot_parts(slot)[0].decode()):
            reader = self._source.reader(name)
            count = 0
            async for stored in reader.read(list(slots)):
                await self._compare(reader, stored, rows[stored.slot], choices)
                count += 1
                show(f"{name}: compared {count:,} keys with the plan")
        return choices

    async def _compare(self, reader: KeyReader, stored: Stored, planned: Row, choices: Choices) -> None:
        if not (untrusted := await self._untrusted(reader, stored)):
            wanted = planned.backup if planned.choice == BACKUP else planned.now
            if self._row(reader.operations, stored).now != wanted:
                choices.changed.add(stored.slot)
        elif self._row(reader.operations, stored)._replace(choice=planned.choice) != planned:
            choices.changed.add(stored.slot)
        elif planned.choice == KEEP:
            others = await self._others(reader, stored)
            choices.kept |= untrusted - {each.header for each in others if has_name(reader.operations, each.slot)}
        elif planned.choice == BACKUP:
            choices.set_back.update(entry.header for entry in stored.entries)
        else:
            choices.dropped.add(stored.slot)

    async def _others(self, reader: KeyReader, stored: Stored) -> list[Stored]:
        """Return the other keys of the writer's unfinished transaction in `stored`. Those with a name have rows."""
        beside = await self._judge.marks_beside(reader, stored) if reader.operations.is_exact else []
        return [each for each in beside if each.slot != stored.slot]

    async def _untrusted(self, reader: KeyReader, stored: Stored) -> set[bytes]:
        """Return the untrusted headers of a key, of its pages, and of the transaction that it waits for."""
        if not stored.entries:
            return set()
        found = self._judge.untrusted(stored.entries)
        for other in await self._others(reader, stored):
            found += self._judge.untrusted(other.entries)
        with suppress(PagesMissing):  # The value was replaced or evicted meanwhile, and the present pages decide.
            async for page in _pages(reader, stored):
                found += self._judge.untrusted([page])
        return {entry.header for entry in found}

    def _row(self, operations: Operations, stored: Stored) -> Row:
        if not stored.entries:
            return Row(DROP, stored.slot, "", "", "")
        key = key_of(operations, stored)
        if operations.is_exact and (mark := stored.seen().mark) is not None:
            old, new = (each and self._text(operations, key._replace(content=each)) for each in (mark.old, mark.new))
            now = f"an unfinished change from {old or 'nothing'} to {new or 'nothing'}"
        else:
            now = self._text(operations, key)
        backup = self._text(operations, self._set_back(operations, key))
        # A checkpoint changes the headers of a key with fields, but not its value.
        whole = now.encode() if operations.type in FIELD_TYPES else stored.header
        check = "v" + blake2b(stored.slot + whole, digest_size=16).hexdigest()
        return Row(BACKUP if backup else DROP, stored.slot, _shortened(now), _shortened(backup), check)

    def _set_back(self, operations: Operations, key: BackupKey) -> BackupKey | None:
        """Return what the choice BACKUP would make of `key`."""
        if self._judge.is_shared(key):
            part = self._judge.trusted_part(key)
            return part if isinstance(part, BackupKey) else None
        saved = None if self._backup is None else self._backup.key_in(key.slot)
        return None if saved is None or operations.left_s(saved.content.expires_at_us) is None else saved

    def _text(self, operations: Operations, key: BackupKey | None) -> str:
        """Return a value and its end for a reader, or an empty string if there is no value."""
        if key is None:
            return ""
        if operations.type in FIELD_TYPES:
            return _fields_text(rewrite.value_of_fields(operations, key)) + _end_text(key.content)
        try:
            value = rewrite.opened(operations, key, operations.configuration.cluster_id, self._data_keys)
        except CannotOpen:
            return "a value that the data keys cannot open"
        return _value_text(value) + _end_text(key.content)


async def _pages(reader: KeyReader, stored: Stored) -> AsyncIterator[Entry]:
    """Yield the pages of an existing key. Raises PagesMissing."""
    if reader.operations.is_exact:
        for content in stored.seen().contents:
            async for page in reader.pages(stored.slot, content.salted[SALT_BYTES:]):
                yield page
    else:
        async for part in reader.read(plain_page_slots(stored.slot, stored.entries[0].value)):
            for page in part.entries:
                yield page


def _value_text(stored: bytes) -> str:
    if (head := head_of(stored)) is None:
        data = envelope.present(stored).data
        return "no value" if data is None else quoted(data[:CELL_CHARS_MAX])
    if envelope.is_long_string(stored):
        return f"a large value of about {head.pages_bytes:,} bytes"
    content = f"of about {head.pages_bytes:,} bytes" if head.id else quoted(stored[BODY_AT:][:CELL_CHARS_MAX])
    return f"a Redis {head.kind} {content}"


def _fields_text(value: object) -> str:
    if isinstance(value, dict):
        return "{" + ", ".join(f"{quoted(name)}: {quoted(item)}" for name, item in value.items()) + "}"
    if isinstance(value, set | list):
        return "[" + ", ".join(map(quoted, sorted(value))) + "]"
    return f'"{value}"'


def _end_text(content: Content) -> str:
    if not content.expires_at_us:
        return ""
    end = datetime.fromtimestamp(min(content.expires_at_us // 1_000_000, _YEAR_9999_S), UTC)
    return f" until {end:%Y-%m-%d %H:%M:%S} UTC"


def _shortened(text: str) -> str:
    return text if len(text) <= CELL_CHARS_MAX else text[:CELL_CHARS_MAX] + "..."
