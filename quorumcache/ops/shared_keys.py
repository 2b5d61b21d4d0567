"""Takes one writer's untrusted part out of a counter, set, map or siblings, and leaves the parts of all others.

It does no IO. The resulting entries only say what to write: their certificates may not fit them.
"""

from collections.abc import Collection, Sequence

from msgspec.structs import replace

from quorumcache.core.model import (
    HASH_BYTES,
    PUT,
    STAMP_AT,
    Entry,
    encode_header,
    header_slot,
)
from quorumcache.core.types.base import FieldType, base_slot_of, field_slot, generation_of, tombstone_of
from quorumcache.core.types.counter import Counter, share_of
from quorumcache.core.types.siblings import has_seen, visible


def without_untrusted(
    kind: FieldType, writer: bytes, fields: Sequence[Entry], untrusted: Collection[bytes], saved: Sequence[Entry] | None
) -> list[Entry] | None:
    """Return `fields` without the effect of the `untrusted` headers, or None if a checkpoint hides that effect.

    `saved` has the fields of the same generation in a trusted backup. The part of `writer` is set back to these.
    """
    trusted = [entry for entry in fields if entry.header not in untrusted]
    doubted = [entry for entry in fields if entry.header in untrusted]
    if not doubted:
        return trusted
    if isinstance(kind, Counter):
        return _with_share_from(trusted if saved is None else saved, kind, writer, fields)
    if kind.replaces:
        shown = visible(entry.header for entry in saved or ())
        replaced = {raw for raw in shown if any(has_seen(entry.header, raw) for entry in doubted)}
        return trusted + [entry for entry in saved or () if entry.header in replaced]
    earlier = {header_slot(entry.header): entry for entry in saved or ()}
    return trusted + [_set_back(entry, earlier.get(header_slot(entry.header))) for entry in doubted]


def _with_share_from(
    trusted: Sequence[Entry], kind: Counter, writer: bytes, fields: Sequence[Entry]
) -> list[Entry] | None:
    """Return `fields`, and further ones that give `writer` the share that it has in `trusted`."""
    share, rest = share_of(writer, [(entry.header, entry.salted) for entry in fields])
    trusted_share, trusted_rest = share_of(writer, [(entry.header, entry.salted) for entry in trusted])
    if rest != trusted_rest:
        return None
    first = fields[0]
    corrected = list(fields)
    for ((field, _, totals),) in kind.writes_for(trusted_share - share, [], lambda size: len(corrected).to_bytes(size)):
        slot = field_slot(base_slot_of(header_slot(first.header)), field)
        header = encode_header(slot, first.stamp, PUT, bytes(HASH_BYTES), 0, 0, generation_of(first.header) + totals)
        corrected.append(replace(first, header=header))
    return corrected


def _set_back(entry: Entry, earlier: Entry | None) -> Entry:
    """Return `entry` with the content of `earlier`, or as a tombstone."""
    if earlier is None:
        return replace(entry, header=tombstone_of(entry.header), salted=b"")
    return replace(earlier, header=earlier.header[: STAMP_AT.start] + entry.stamp + earlier.header[STAMP_AT.stop :])
