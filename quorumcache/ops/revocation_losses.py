"""Counts the keys that a revocation will drop.

Nodes drop every entry of a revoked writer. A collection or large value goes with any of its pages. A key with fields
loses only that writer's part.
"""

import time
from collections.abc import AsyncIterator, Callable, Collection
from dataclasses import dataclass, field, replace

from quorumcache.core.client.outcome import Found
from quorumcache.core.client.transaction.marks import seen_in
from quorumcache.core.model import (
    SALT_BYTES,
    header_is_delete,
    header_slot,
)
from quorumcache.core.types import FIELD_TYPES
from quorumcache.core.types.base import FieldEntry
from quorumcache.core.types.checkpoints import Checkpoint, is_checkpoint
from quorumcache.core.types.counter import shares_in, writers_of
from quorumcache.ops.backup_file import NAMED_MAX
from quorumcache.ops.paged_values import PagesMissing, plain_page_slots
from quorumcache.ops.stored_keys import KeyReader
from quorumcache.ops.trusted_entries import has_name, key_slots


@dataclass
class Losses:
    """The keys of one namespace that go with some writers."""

    lost: int = 0
    examined: int = 0
    #: False if the time was over before the last key.
    is_complete: bool = True
    #: Further keys with fields, in which the data of other writers stays.
    shared: int = 0
    #: How many counters lose a sum of protocol 5 that other writers have added to.
    inseparable: int = 0
    #: The slots of the first keys that are lost or shared.
    named: list[bytes] = field(default_factory=list)


async def count_losses(
    reader: KeyReader, writers: Collection[bytes], time_s_max: float, show: Callable[[str], None]
) -> Losses:
    """Count the keys with data of one of `writers`, for about `time_s_max` seconds at most."""
    operations = reader.operations
    losses = Losses()
    end_s = time.monotonic() + time_s_max
    async for listed in key_slots(reader):
        slots = [slot for slot in listed if has_name(operations, slot)]
        for slot, found in zip(slots, await reader.outcomes(slots, full=False), strict=True):
            if time.monotonic() > end_s:
                return replace(losses, is_complete=False)
            if not isinstance(found, Found):
                operations.check_miss(found, strict=not operations.configuration.is_primary(slot))
                continue
            before = losses.lost + losses.shared
            if operations.type in FIELD_TYPES:
                _count_fields(losses, found.fields or [], writers)
            elif operations.configuration.author_of(found.header) in writers:
                losses.lost += 1
            else:
                losses.lost += await _has_page_of(reader, found, writers)
            if losses.lost + losses.shared > before:
                losses.named = [*losses.named, slot][:NAMED_MAX]
            losses.examined += 1
        show(f"{operations.namespace}: looked at {losses.examined:,} keys")
    return losses


def _count_fields(losses: Losses, fields: list[FieldEntry], writers: Collection[bytes]) -> None:
    present = {writer for field in fields if not header_is_delete(field[0]) for writer in writers_of(*field)}
    if present.isdisjoint(writers):
        return
    if present.issubset(writers):
        losses.lost += 1
        return
    losses.shared += 1
    for raw, salted in fields:
        together = set(shares_in(Checkpoint(salted))[1]) if is_checkpoint(raw) else set()
        losses.inseparable += not (together.isdisjoint(writers) or together.issubset(writers))


async def _has_page_of(reader: KeyReader, found: Found, writers: Collection[bytes]) -> bool:
    try:
        async for header in _page_headers(reader, found):
            if reader.operations.configuration.author_of(header) in writers:
                return True
    except PagesMissing:
        return False  # A client has replaced these pages meanwhile, so their writer does not matter.
    return False


async def _page_headers(reader: KeyReader, found: Found) -> AsyncIterator[bytes]:
    """Yield the header of each page of a key. Raises PagesMissing."""
    slot = header_slot(found.header)
    if reader.operations.is_exact:
        seen = seen_in(found.header, found.salted)
        content = seen.content if seen.mark is None else seen.mark.old or seen.mark.new
        async for page in reader.pages(slot, content.salted[SALT_BYTES:] if content else b""):
            yield page.header
    else:
        async for part in reader.read(plain_page_slots(slot, found.salted[SALT_BYTES:])):
            for page in part.entries:
                yield page.header
