"""Turns the outcomes of reads into the parts of a copy."""

import math

from quorumcache.client.outbox.changes import Part
from quorumcache.client.outbox.copy import Read
from quorumcache.client.outbox.kinds import for_disk
from quorumcache.core.client.outcome import Found
from quorumcache.core.model import (
    DELETE,
    KIND_AT,
    SALT_BYTES,
    header_expires_at,
    header_slot,
    header_stamp,
    header_time,
)
from quorumcache.core.types import FIELD_TYPES
from quorumcache.core.types.base import field_of, generation_of, highest, name_field
from quorumcache.core.types.counter import has_totals, totals_of
from quorumcache.core.types.siblings import visible
from quorumcache.driver.namespace.operations import Operations
from quorumcache.errors import CannotOpen, InvalidValue


def part_of(operations: Operations, header: bytes, data: bytes | None, ends_us: int = 0) -> Part:
    """Return the part for the entry with `header`. It ends at `ends_us`, or else with the entry."""
    writer = operations.configuration.rights_table.name_of(operations.writers_of(header)[0])
    return Part(data, ends_us or header_expires_at(header) or math.inf, header_time(header), writer)


def plain_part(operations: Operations, key: bytes, found: Found) -> Part:
    """Return the value of a plain key in its form for the disk. Raises CannotOpen and InvalidValue."""
    held = operations.present(operations.base_slot(key), found)
    data = for_disk(operations, key, held.value()) if held.exists else None
    return part_of(operations, found.header, data, held.ends_us)


def field_part(operations: Operations, header: bytes, salted: bytes) -> Part:
    """Return a name, member or sibling. A removed one has no data."""
    return part_of(operations, header, None if header[KIND_AT] == DELETE else salted[SALT_BYTES:])


def read_of(operations: Operations, key: bytes, found: Found) -> Read:
    """Return all parts of a key of any type."""
    kind, fields = operations.type, found.fields or []
    if kind not in FIELD_TYPES:
        try:
            return Read({b"": plain_part(operations, key, found)}, {})
        except (CannotOpen, InvalidValue) as error:
            return Read({b"": Part(b"", header_expires_at(found.header) or math.inf, problem=str(error))}, {})
    if kind == "counter":
        generation = generation_of(found.header)
        totals = {generation + field_of(header_slot(raw)): totals_of(raw) for raw, _ in fields if has_totals(raw)}
        return Read({b"": part_of(operations, found.header, b"%d" % FIELD_TYPES[kind].value_of(fields))}, totals)
    parts = {b"": part_of(operations, found.header, b"0")}
    salted = dict(highest(fields).values())
    for raw in visible(salted) if kind == "siblings" else salted:
        if raw[KIND_AT] != DELETE:
            field = name_field(header_stamp(raw)) if kind == "siblings" else field_of(header_slot(raw))
            parts[field] = field_part(operations, raw, salted[raw])
    return Read(parts, {})
