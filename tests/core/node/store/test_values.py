"""A node drops unused values from memory, and loads them from storage if an answer needs them."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from quorumcache.core import messages as m
from quorumcache.core.config import NamespaceInfo
from quorumcache.core.model import DELETE, SALT_BYTES, header_slot, slot_of
from quorumcache.core.node.store.journal import Journal
from quorumcache.core.node.store.memory import batch_cost
from quorumcache.core.node.store.records import StoredEntry
from quorumcache.core.node.store.slots import Slots
from quorumcache.core.node.store.values import ValueStore
from tests.core.node.store.memory import CONFIGURATION, QUOTA, stored_entry_of
from tests.support import craft
from tests.support.batches import Alone
from tests.support.cluster import START_US, configuration_of

Disk = dict[int, bytes]


class Kept:
    """Slots with a journal, and a disk: a dict from row to value."""

    def __init__(self, bytes_max: int, stored_bytes_max: int = 1 << 40) -> None:
        self.slots = Slots(CONFIGURATION, floor_us=0, recovering=False, bytes_max=bytes_max, promises_max=100)
        self.values = self.slots.values = ValueStore(self.slots, stored_bytes_max, SALT_BYTES)
        self.journal = self.slots.journal = Journal()
        self.disk: Disk = {}
        self.rows = 0

    def put(self, name: str, time_us: int, size: int, namespace: bytes = b"test") -> bool:
        slot = slot_of(namespace, name.encode())
        return self.slots.store(
            slot, stored_entry_of(craft.craft(slot, time_us, bytes((time_us & 255,)) * size)), time_us
        )

    def write(self) -> None:
        """Give each entry in the journal a row on the disk, as storage does."""
        for slot in self.journal.entries:
            stored = self.slots.current.get(slot)
            if stored is not None and not stored.row:
                assert stored.salted, "a value that is not stored yet must stay in memory"
                self.rows += 1
                stored.row = self.rows
                self.disk[stored.row] = stored.salted
        self.journal.clear()

    def check(self) -> None:
        """Compare the sums with a simple count of everything that is there."""
        slots = self.slots
        batches = {id(stored.batch): batch_cost(stored.batch) for _, stored in slots}
        assert slots.memory.bytes_used == sum(slots.cost_of(stored) for _, stored in slots) + sum(batches.values())
        assert self.values.stored_bytes == sum(stored.size for _, stored in slots)
        here = {id(stored) for _, stored in slots if len(stored.salted) > SALT_BYTES}
        hot = {id(stored) for queue in self.values._hot for stored in queue}
        assert hot == here
        assert self.values.hot_count == len(hot)

    def fetch(self) -> int:
        missing = list(self.values.missing)
        for stored in missing:
            self.values.warm(stored, self.disk[stored.row])
        self.values.lacking_bytes = 0
        return len(missing)


def name_of(stored: StoredEntry) -> bytes:
    return header_slot(stored.header)[7:-2]


def test_values_leave_memory_and_no_entry_is_evicted_while_the_disk_has_room() -> None:
    kept = Kept(QUOTA)
    for number in range(20):
        assert kept.put(f"k{number}", START_US + number, 8000)
        kept.write()
        kept.check()
    assert len(kept.slots.current) == 20
    assert kept.slots.evictor.evicted_count == 0
    assert kept.slots.memory.bytes_used <= QUOTA
    assert 0 < kept.values.hot_count < 8


def test_a_value_stays_in_memory_until_it_is_stored() -> None:
    """A value that is not stored yet stays in memory, because this is its only copy."""
    kept = Kept(QUOTA)
    stored = [kept.put(f"k{number}", START_US + number, 8000) for number in range(30)]
    assert not all(stored)
    assert all(stored_entry.salted for _, stored_entry in kept.slots)
    kept.write()
    assert kept.put("more", START_US + 100, 8000)


def test_entries_are_evicted_if_even_headers_do_not_fit() -> None:
    kept = Kept(QUOTA)
    for number in range(200):
        assert kept.put(f"k{number}", START_US + number * 4_000_000, 100)
        kept.write()
    assert kept.slots.evictor.evicted_count > 0
    assert kept.slots.memory.bytes_used <= QUOTA
    kept.check()


def test_the_disk_has_a_bound_too() -> None:
    kept = Kept(1 << 30, stored_bytes_max=100_000)
    for number in range(100):
        assert kept.put(f"k{number}", START_US + number * 4_000_000, 8000)
        kept.write()
    assert 80_000 < kept.values.stored_bytes <= 100_000
    assert kept.slots.evictor.evicted_count > 80
    # Young entries are not evicted for the limit of the disk.
    full = Kept(1 << 30, stored_bytes_max=100_000)
    assert sum(full.put(f"k{number}", START_US + number, 8000) for number in range(100)) < 13


def test_a_value_that_was_used_stays_longer_than_those_that_were_not() -> None:
    kept = Kept(QUOTA)
    assert kept.put("used", START_US, 4000)
    kept.write()
    for number in range(20):
        kept.slots.memory.touched([slot_of(b"test", b"used")])
        assert kept.put(f"k{number}", START_US + number, 4000)
        kept.write()
    assert b"used" in {name_of(stored) for _, stored in kept.slots if stored.salted}


def test_a_scan_of_values_on_disk_pushes_no_values_out_of_memory() -> None:
    kept = Kept(QUOTA)
    for number in range(20):
        kept.put(f"k{number}", START_US + number, 4000)
        kept.write()
    hot = {name_of(stored) for _, stored in kept.slots if stored.salted}
    for slot, stored in list(kept.slots):
        if not stored.salted:
            assert kept.slots.value_of(stored) == b""
            assert kept.fetch() == 1
            assert stored.salted
            kept.slots.memory.touched([slot])
            kept.values.settle()
    kept.check()
    assert kept.slots.memory.bytes_used <= QUOTA
    assert len(hot - {name_of(stored) for _, stored in kept.slots if stored.salted}) <= 1


def test_a_namespace_at_its_quota_lets_go_of_its_own_values() -> None:
    kept = Kept(1 << 30)
    kept.put("other", START_US, 8000)
    kept.write()
    for number in range(20):
        assert kept.put(f"k{number}", START_US + number, 8000, b"small")
        kept.write()
    assert kept.slots.evictor.evicted_count == 0
    assert next(stored for _, stored in kept.slots if name_of(stored) == b"other").salted
    kept.check()


@pytest.mark.parametrize("reply_bytes", [20, 100, 1 << 20])
def test_answers_are_complete_after_missing_values_are_fetched(
    reply_bytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After one fetch, a node gives the same answers as one with all values in memory, even if the reply is full."""
    monkeypatch.setattr(m, "REPLY_VALUES_BYTES_MAX", reply_bytes)
    hot, cold = Alone(), Alone()
    cold.node.leave_values_to_storage(kept_bytes_max=SALT_BYTES)
    values = cold.node.slots.values
    assert values is not None
    disk: Disk = {}
    slots = [slot_of(b"test", b"k%d" % i) for i in range(3)]
    for alone in (hot, cold):
        for slot in slots:
            draft = alone.draft().put(slot_bytes=slot)
            alone.prepare(draft)
            assert alone.commit(draft) == ["OK"]
    for row, (_, stored) in enumerate(cold.node.slots, 1):
        stored.row, disk[row] = row, stored.salted
        while any(map(values.cool_one, cold.node.slots.memory.pools)):
            pass
    assert values.hot_count == 0
    shard = cold.configuration.shard_of(slots[0])
    digest = cold.configuration.digest
    for request in (
        m.Read(1, digest, slots, 0, 3),
        m.ReadFull(2, digest, slots),
        m.Report(3, digest, shard, b""),
    ):
        expected = hot.node.handle(request, hot.now_us)
        assert cold.node.handle(request, cold.now_us) != expected
        assert values.lacking_bytes
        for stored in list(values.missing):
            values.warm(stored, disk[stored.row])
        values.lacking_bytes = 0
        assert cold.node.handle(request, cold.now_us) == expected
        assert not values.lacking_bytes
        values.settle()
        while any(map(values.cool_one, cold.node.slots.memory.pools)):
            pass
    # An answer without values needs nothing from the disk.
    cold.node.handle(m.Read(4, digest, slots, 0, 0), cold.now_us)
    assert not values.lacking_bytes


acts = st.tuples(
    st.sampled_from(("put", "put", "put", "write", "drop", "read", "settle", "undo")),
    st.integers(0, 9),
    st.integers(0, 6000),
)


@settings(deadline=None, max_examples=150)
@given(st.lists(acts, max_size=60))
def test_sums_hold_and_no_value_is_lost_whatever_happens(steps: list[tuple[str, int, int]]) -> None:
    kept = Kept(24_000)
    now_us = START_US
    expected: dict[bytes, int] = {}
    stored: dict[bytes, int] = {}
    for kind, number, size in steps:
        now_us += 1_000_001
        slot = slot_of(b"test", b"k%d" % number)
        if kind == "put":
            kept.put(f"k{number}", now_us, size)
        elif kind == "write":
            kept.write()
            stored = {slot: stored_entry.time_us for slot, stored_entry in kept.slots}
        elif kind == "drop" and slot in kept.slots.current:
            kept.slots.drop(slot)
        elif kind == "read" and slot in kept.slots.current:
            stored_entry = kept.slots.current[slot]
            if not kept.slots.value_of(stored_entry):
                kept.fetch()
            assert stored_entry.salted[16:] == bytes((stored_entry.time_us & 255,)) * (len(stored_entry.salted) - 16)
        elif kind == "settle":
            kept.values.settle()
        elif kind == "undo":
            kept.slots.undo(kept.journal)
            assert {slot: stored_entry.time_us for slot, stored_entry in kept.slots} == stored
        kept.check()
        expected = {slot: stored_entry.time_us for slot, stored_entry in kept.slots}
    for slot, stored_entry in list(kept.slots):
        assert stored_entry.salted or kept.disk[stored_entry.row][16:] == bytes((expected[slot] & 255,)) * (
            stored_entry.size - len(stored_entry.header) - 16
        )


def test_bases_and_tombstones_always_stay_in_memory() -> None:
    """Bases and tombstones always stay in memory, because refusals show them as proof and cannot wait."""
    alone = Alone(configuration_of(namespaces=(NamespaceInfo("test"), NamespaceInfo("set", "set"))))
    alone.node.leave_values_to_storage(kept_bytes_max=SALT_BYTES)
    values = alone.node.slots.values
    assert values is not None
    for draft in (
        alone.draft().put(slot_bytes=slot_of(b"set", b"key"), value=b""),
        alone.draft().put(value=b"", kind=DELETE),
    ):
        alone.prepare(draft)
        assert alone.commit(draft) == ["OK"]
    for row, (_, stored) in enumerate(alone.node.slots, 1):
        stored.row = row
    assert not values.cool_one(alone.node.slots.memory.pools[0])
    assert all(stored.salted for _, stored in alone.node.slots)
