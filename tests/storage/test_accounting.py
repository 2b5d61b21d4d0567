"""A node's count of its memory is within 15 % of the bytes that Python allocates for its entries.

The tests only count Python objects, which are the same on every machine. `bench/memory.py --states` measures a whole
process, with the overhead of the allocator and of SQLite's page cache.
"""

import gc
import random
import tempfile
import tracemalloc
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from quorumcache.core import merkle
from quorumcache.core.config import NamespaceInfo
from quorumcache.core.model import (
    Certificate,
    Grant,
    digest_of,
    encode_header,
    header_slot,
    slot_of,
    stamp_of,
    value_hash_of,
)
from quorumcache.core.node.store.journal import Journal
from quorumcache.core.node.store.records import StoredEntry
from quorumcache.core.node.store.slots import Slots
from quorumcache.core.node.store.values import ValueStore
from quorumcache.core.proofs.batch import Batch
from quorumcache.storage import Identity, SqliteStorage
from tests.support.cluster import START_US, configuration_of

ENTRIES = 3_072
CONFIGURATION = configuration_of(shards=64)
IDENTITY = Identity("test", CONFIGURATION.digest, b"k" * 32)
_random = random.Random(5)


def new_slots(*, values_leave: bool = False) -> Slots:
    slots = Slots(CONFIGURATION, floor_us=0, recovering=False, bytes_max=1 << 40, promises_max=1000)
    if values_leave:
        slots.values = ValueStore(slots, 1 << 40)
    return slots


def put(slots: Slots, number: int, size: int, *, alone: bool, value_bytes: int = 128) -> None:
    """Store a batch of new objects. With `alone`, each entry has its own path, as if it had arrived alone."""
    draw = _random.randbytes
    headers = []
    for i in range(size):
        slot = slot_of(b"test", b"key-%08d" % (number * size + i))
        salted = draw(16 + value_bytes)
        stamp = stamp_of(START_US + number, draw(32), 1)
        headers.append((encode_header(slot, stamp, 0, value_hash_of(salted), value_bytes, 0), salted))
    leaves = b"".join([digest_of(header) for header, _ in headers])
    grants = tuple(Grant(i, draw((size + 7) // 8), draw(64)) for i in range(3))
    certificate = Certificate(bytes(32), bytes(16), draw(32), size, bytes(32), draw(64), grants)
    batch = Batch.of(certificate, b"" if alone else leaves, b"")
    for position, (header, salted) in enumerate(headers):
        path = merkle.path_of(leaves, position) if alone else None
        assert slots.store(
            header_slot(header), StoredEntry(digest_of(header), header, salted, batch, position, path), 0
        )


def grown_of(make: Callable[[], Slots]) -> tuple[float, float]:
    """Return the allocated and the counted bytes for each entry of the slots that `make` returns."""
    merkle._levels.cache_clear()
    gc.collect()
    tracemalloc.start(1)
    try:
        before, _ = tracemalloc.get_traced_memory()
        slots = make()
        for table in (slots.current, slots.memory.places):  # The tables of a full node grow, because keys come and go.
            for slot in list(table):
                table[slot] = table.pop(slot)
        merkle._levels.cache_clear()
        gc.collect()
        after, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert len(slots.current) == ENTRIES
    return (after - before) / ENTRIES, slots.memory.bytes_used / ENTRIES


@pytest.mark.thorough
@pytest.mark.parametrize(("size", "alone"), [(1, False), (8, False), (8, True), (512, False), (512, True)])
def test_in_memory_what_is_counted_is_what_is_allocated(size: int, alone: bool) -> None:
    """The count is right for entries that clients wrote, and for entries that were recovered."""

    def make() -> Slots:
        slots = new_slots()
        for number in range(ENTRIES // size):
            put(slots, number, size, alone=alone)
        return slots

    allocated, counted = grown_of(make)
    assert allocated * 0.85 < counted < allocated * 1.15, f"{allocated:.0f} bytes allocated, {counted:.0f} counted"


@pytest.mark.thorough
@pytest.mark.parametrize("again", [False, True], ids=["written", "started again"])
@pytest.mark.parametrize("alone", [False, True], ids=["together", "one by one"])
def test_with_storage_what_is_counted_is_what_is_allocated(alone: bool, again: bool) -> None:
    """The count is also right with SQLite storage, before and after a restart."""
    with tempfile.TemporaryDirectory() as place:

        def fill() -> Slots:
            storage = SqliteStorage(Path(place), boot="boot 1")
            slots = new_slots(values_leave=True)
            storage.open(IDENTITY, slots)
            journal = slots.journal = Journal()
            journal.shards.update({shard.number: shard for shard in slots.shards})
            for number in range(ENTRIES // 64):
                put(slots, number, 64, alone=alone)
                storage.write(journal, slots)
                journal.clear()
            slots.journal = None
            storage.close()
            return slots

        def load() -> Slots:
            storage = SqliteStorage(Path(place), boot="boot 1")
            slots = new_slots(values_leave=True)
            assert storage.open(IDENTITY, slots)
            storage.close()
            return slots

        if again:
            fill()
        allocated, counted = grown_of(load if again else fill)
    assert allocated * 0.85 < counted < allocated * 1.15, f"{allocated:.0f} bytes allocated, {counted:.0f} counted"


def test_a_start_does_not_load_all_values_at_once(tmp_path: Path) -> None:
    configuration = replace(CONFIGURATION, namespaces=(*CONFIGURATION.namespaces, NamespaceInfo("sets", type="set")))

    def opened(bytes_max: int) -> tuple[SqliteStorage, Slots]:
        slots = Slots(configuration, floor_us=0, recovering=False, bytes_max=bytes_max, promises_max=1000)
        slots.values = ValueStore(slots, 1 << 40)
        (storage := SqliteStorage(tmp_path, boot="boot 1")).open(IDENTITY, slots)
        return storage, slots

    storage, slots = opened(1 << 30)
    journal = slots.journal = Journal()
    journal.shards.update({shard.number: shard for shard in slots.shards})
    put(slots, 0, 100, alone=False, value_bytes=100_000)
    storage.write(journal, slots)
    storage.close()
    tracemalloc.start(1)
    try:
        storage, slots = opened(1 << 20)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    storage.close()
    assert len(slots.current) == 100
    assert slots.memory.bytes_used <= 1 << 20
    assert peak_bytes < 3 << 20
