"""Stores the deletion markers (*tombstones*) of one signed batch together, in a quarter of the memory.

A node keeps the tombstone of a compare-and-set key for 19 s, and a full cache deletes a key for each key that it adds.
Most bytes of a tombstone prove that it is valid. The tombstones of one batch have the same signatures, and their Merkle
paths can be computed again. So a `TombstoneBatch` has only the parts that differ, and rebuilds a tombstone on demand.
This changes no answer of the node, and nothing in its storage (§17, "Signed together").
"""

import struct
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

import msgspec

from quorumcache.core import merkle
from quorumcache.core.model import (
    DELETE,
    HASH_BYTES,
    SALT_BYTES,
    SLOT_AT,
    STAMP_AT,
    TIME_AT,
    WRITER_AT,
    Entry,
    Grant,
    encode_header,
    value_hash_of,
)
from quorumcache.core.node.store.records import Proofs, StoredEntry
from quorumcache.core.proofs.ballots import SIGNATURE_BYTES, leaf_of
from quorumcache.core.proofs.batch import Batch
from quorumcache.core.proofs.certificate import exact_grant_string, intent_string
from quorumcache.core.proofs.lineage import NAME_BYTES

#: A tombstone's digest, time, nonce and salt, its place in the signed trees, and the end of its part of
#: `TombstoneBatch.lines`.
_RECORD: Final = struct.Struct(">32s8s8s16sBI")
_ROW: Final = struct.Struct(">Q")
#: The start of a proof's tail: the count of leaves, and the place among them.
_TAIL: Final = struct.Struct(">HH")
#: The paths of this many neighbouring places are computed together. More would save memory, and cost time.
_BLOCK_PLACES: Final = 16
#: Fewer tombstones take less memory without a tombstone batch.
_BATCHED_MIN: Final = 3
#: The line's first name repeats the start of the metadata, so a tombstone batch leaves it out.
_NAME_AT: Final = HASH_BYTES + 1
#: The cost of a tombstone batch beside its bytes, and of each of its slots beside the slot's bytes.
_BATCH_OVERHEAD_BYTES: Final = 900
_SLOT_OVERHEAD_BYTES: Final = 49
#: The cost of a `BatchedTombstone`, with its places in the node's tables.
BATCHED_BYTES: Final = 190


class TombstoneBatch(msgspec.Struct, eq=False, gc=False):
    """Tombstones with the same signatures, in the order of their places among `count` leaves. It never changes.

    - `signatures`: their `Proofs` without the tails.
    - `records`, `lines`, `rows`: a `_RECORD`, the metadata, and the number in storage of each. `rows` may be empty.
    - `siblings`: for each block of places, the hashes that its paths need and that do not follow from its headers.
    """

    batch: Batch
    writer: bytes
    signatures: bytes
    count: int
    slots: tuple[bytes, ...]
    records: bytes
    lines: bytes
    rows: bytes
    siblings: tuple[bytes, ...]

    @property
    def cost(self) -> int:
        """The memory that this batch takes for as long as one of its tombstones is current."""
        parts = (self.signatures, self.records, self.lines, self.rows, *self.siblings, *self.slots)
        return _BATCH_OVERHEAD_BYTES + _SLOT_OVERHEAD_BYTES * len(self.slots) + sum(map(len, parts))

    def paths_in(self, block: int) -> dict[int, tuple[bytes, bytes]]:
        """Return the paths of the intent and of the grants for each tombstone in a block, by place."""
        common = self.batch.origin
        intents = {}
        grants = {}
        for digest, time, nonce, _, place, _ in _RECORD.iter_unpack(self.records):
            if place // _BLOCK_PLACES == block:
                head = (common.configuration, common.group, merkle.root_of(digest))
                intents[place] = leaf_of(intent_string(*head))
                grants[place] = leaf_of(exact_grant_string(*head, time + self.writer + nonce))
        siblings = self.siblings[block]
        intent_paths = merkle.paths_among(intents, self.count, siblings[: len(siblings) // 2])
        grant_paths = merkle.paths_among(grants, self.count, siblings[len(siblings) // 2 :])
        return {place: (path, grant_paths[place]) for place, path in intent_paths.items()}


class BatchedTombstone(msgspec.Struct, eq=False, gc=False):
    """Tombstone number `index` of a tombstone batch. It stands for a `StoredEntry`, and has the same attributes."""

    tombstone_batch: TombstoneBatch
    index: int

    position = 0

    @property
    def digest(self) -> bytes:
        """See `StoredEntry`."""
        at = self.index * _RECORD.size
        return self.tombstone_batch.records[at : at + HASH_BYTES]

    @property
    def header(self) -> bytes:
        """See `StoredEntry`."""
        batch = self.tombstone_batch
        index = self.index
        _, time, nonce, salt, _, end = self._record(index)
        line = batch.lines[self._record(index - 1)[-1] if index else 0 : end]
        if len(line) > _NAME_AT:
            line = line[:_NAME_AT] + line[:NAME_BYTES] + line[_NAME_AT:]
        return encode_header(batch.slots[index], time + batch.writer + nonce, DELETE, value_hash_of(salt), 0, 0, line)

    @property
    def salted(self) -> bytes:
        """See `StoredEntry`."""
        return self._record(self.index)[3]

    @property
    def batch(self) -> Batch:
        """See `StoredEntry`."""
        return self.tombstone_batch.batch

    @property
    def path(self) -> bytes:
        """See `StoredEntry`."""
        batch = self.tombstone_batch
        place = self._record(self.index)[4]
        intent_path, grant_path = batch.paths_in(place // _BLOCK_PLACES)[place]
        signed = Proofs.of(batch.signatures)
        start = _TAIL.pack(batch.count, place)
        return Proofs(signed.intent + start + intent_path, signed.grants, start + grant_path).packed()

    @property
    def row(self) -> int:
        """See `StoredEntry`."""
        return int.from_bytes(self.tombstone_batch.rows[self.index * _ROW.size : (self.index + 1) * _ROW.size], "big")

    @property
    def stamp(self) -> bytes:
        """See `StoredEntry`."""
        _, time, nonce, *_ = self._record(self.index)
        return time + self.tombstone_batch.writer + nonce

    ballot = stamp

    @property
    def time_us(self) -> int:
        """See `StoredEntry`."""
        at = self.index * _RECORD.size + HASH_BYTES
        return int.from_bytes(self.tombstone_batch.records[at : at + 8], "big")

    @property
    def size(self) -> int:
        """See `StoredEntry`."""
        return len(self.header) + SALT_BYTES

    def entry(self, *, with_value: bool = True) -> Entry:
        """See `StoredEntry`."""
        return StoredEntry(self.digest, self.header, self.salted, self.batch, 0, self.path).entry(with_value=with_value)

    def _record(self, index: int) -> tuple[bytes, bytes, bytes, bytes, int, int]:
        return _RECORD.unpack_from(self.tombstone_batch.records, index * _RECORD.size)


class _Tombstone(msgspec.Struct, gc=False):
    slot: bytes
    stored: StoredEntry
    place: int
    intent_path: bytes
    grant_path: bytes


def tombstone_batches_of(tombstones: Iterable[tuple[bytes, StoredEntry]]) -> Iterator[TombstoneBatch]:
    """Yield tombstone batches for packed tombstones, given with their slots. Some tombstones may be in none."""
    groups: dict[tuple[Batch, bytes, bytes, tuple[Grant, ...], int, bytes], dict[int, _Tombstone]] = {}
    for slot, stored in tombstones:
        if stored.position or not stored.path:
            continue  # Its ballot is not its stamp.
        proofs = Proofs.of(stored.path)
        intent = proofs.intent
        tail = proofs.tail
        if (
            tail
            and len(intent) == SIGNATURE_BYTES + len(tail)
            and intent.startswith(tail[: _TAIL.size], SIGNATURE_BYTES)
        ):
            count, place = _TAIL.unpack_from(tail)
            namespace = slot[: 1 + slot[0]]  # Its quota pays for the tombstone batch.
            common = (stored.batch, stored.header[WRITER_AT], intent[:SIGNATURE_BYTES], proofs.grants, count, namespace)
            paths = intent[SIGNATURE_BYTES + _TAIL.size :], tail[_TAIL.size :]
            groups.setdefault(common, {})[place] = _Tombstone(slot, stored, place, *paths)
    for (batch, writer, intent, grants, count, _), by_place in groups.items():
        if len(by_place) >= _BATCHED_MIN:
            members = [by_place[place] for place in sorted(by_place)]
            tombstone_batch = _batch_of(batch, writer, Proofs(intent, grants, b"").packed(), count, members)
            if _gives_back(tombstone_batch, members):
                yield tombstone_batch


def _batch_of(
    batch: Batch, writer: bytes, signatures: bytes, count: int, members: Sequence[_Tombstone]
) -> TombstoneBatch:
    records = list[bytes]()
    lines = b""
    blocks: list[list[_Tombstone]] = [[] for _ in range(0, count, _BLOCK_PLACES)]
    for each in members:
        stored = each.stored
        header = each.stored.header
        metadata = header[SLOT_AT + len(each.slot) + 2 :]
        lines += metadata[:_NAME_AT] + metadata[_NAME_AT + NAME_BYTES :]
        nonce = header[WRITER_AT.stop : STAMP_AT.stop]
        records.append(_RECORD.pack(stored.digest, header[TIME_AT], nonce, stored.salted, each.place, len(lines)))
        blocks[each.place // _BLOCK_PLACES].append(each)
    rows = (
        b"".join([_ROW.pack(each.stored.row) for each in members]) if any(each.stored.row for each in members) else b""
    )
    siblings = tuple(
        merkle.siblings_of({each.place: each.intent_path for each in block}, count)
        + merkle.siblings_of({each.place: each.grant_path for each in block}, count)
        for block in blocks
    )
    slots = tuple([each.slot for each in members])
    return TombstoneBatch(batch, writer, signatures, count, slots, b"".join(records), lines, rows, siblings)


def _gives_back(batch: TombstoneBatch, members: Sequence[_Tombstone]) -> bool:
    """Return whether the tombstone batch builds the same proofs. It does not if an intent is of an earlier epoch."""
    built = [paths for block in range(len(batch.siblings)) for paths in batch.paths_in(block).values()]
    return built == [(each.intent_path, each.grant_path) for each in members]
