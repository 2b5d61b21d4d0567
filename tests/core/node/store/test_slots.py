"""The entries that a node holds: eviction, memory and pages. For the age limits, see test_aging.py."""

from hypothesis import given
from hypothesis import strategies as st

from quorumcache.core.config import Configuration
from quorumcache.core.node.handlers.reports import page_of
from quorumcache.core.node.store.records import StoredEntry
from quorumcache.core.node.store.slots import Slots
from quorumcache.core.proofs.batch import Batch
from tests.support import craft
from tests.support.cluster import START_US, configuration_of, slot

CONFIGURATION = configuration_of(shards=1)
LATE_US = START_US + 2_000_001


def slots_of(bytes_max: int = 1 << 20, *, recovering: bool = False, shards: int = 1) -> Slots:
    configuration: Configuration = CONFIGURATION if shards == 1 else configuration_of(shards=shards)
    return Slots(configuration, floor_us=0, recovering=recovering, bytes_max=bytes_max, promises_max=100)


def stored_entry_of(crafted: craft.Crafted, batch: Batch | None = None, position: int = 0) -> StoredEntry:
    certificate = craft.certificate(CONFIGURATION, [crafted]) if batch is None else None
    made = batch or Batch.of(certificate)  # type: ignore[arg-type]
    return StoredEntry(crafted.digest, crafted.raw, crafted.salted, made, position, b"")


def put(slots: Slots, key: str, time_us: int = START_US, value: bytes | None = b"v" * 100, **more: int) -> bool:
    crafted = craft.craft(key, time_us, value, **more)  # type: ignore[arg-type]
    return slots.store(slot(key), stored_entry_of(crafted), max(time_us, START_US))


def keys(slots: Slots) -> set[str]:
    return {name.decode()[7:-2] for name in slots.current}


def test_busy_slots_do_not_hide_an_older_slot_from_eviction() -> None:
    """Slots that are overwritten all the time must not hide an older slot that may be evicted."""
    slots = slots_of()
    for i in range(40):
        put(slots, f"busy{i}")
    put(slots, "old")
    for i in range(40):
        put(slots, f"busy{i}", LATE_US)
    slots.memory.bytes_max = slots.memory.bytes_used
    new = stored_entry_of(craft.craft("new", LATE_US, b"v" * 100))
    assert any(slots.store(slot("new"), new, LATE_US + 20_000 * i) for i in range(10))
    assert "old" not in keys(slots)
    assert len(keys(slots)) == 41


def test_eviction_passes_over_recovering_shards() -> None:
    """§7: A recovering shard evicts nothing, while the other shards of the node do."""
    slots = slots_of(shards=8)
    for i in range(32):
        put(slots, f"k{i}")
    for shard in slots.shards[:4]:
        shard.recovering = True
    kept = [slot for shard in slots.shards[:4] for slot in shard.slots]
    slots.memory.bytes_max = slots.memory.bytes_used
    for i in range(8):
        assert put(slots, f"n{i}", LATE_US)
    assert kept
    assert all(slot in slots.current for slot in kept)
    assert not any(shard.floor_us for shard in slots.shards[:4])


def test_eviction_keeps_the_keys_that_are_read() -> None:
    slots = slots_of()
    for i in range(40):
        put(slots, f"k{i}")
    slots.memory.bytes_max = slots.memory.bytes_used
    read = [slot(f"k{i}") for i in range(0, 40, 4)]
    for _ in range(2):
        slots.memory.touched(read)
    for i in range(30):
        assert put(slots, f"n{i}", LATE_US + i)
    assert all(name in slots.current for name in read)


def test_an_oversized_entry_is_refused_and_evicts_nothing() -> None:
    slots = slots_of(3000)
    put(slots, "a")
    assert not put(slots, "b", LATE_US, bytes(4000))
    assert keys(slots) == {"a"}


def test_a_batch_is_paid_for_as_long_as_one_of_its_entries_is_held() -> None:
    """A batch counts as memory until its last entry is gone. Otherwise one small entry could keep 32 KiB for free."""
    slots = slots_of()
    batch = [craft.craft(f"k{i}", START_US) for i in range(1000)]
    shared = Batch.of(craft.certificate(CONFIGURATION, batch), b"".join(c.digest for c in batch), b"")
    for i in range(3):
        slots.store(slot(f"k{i}"), stored_entry_of(batch[i], shared, i), START_US)
    whole = slots.memory.bytes_used
    assert whole > 32_000
    for i in range(2):
        slots.drop(slot(f"k{i}"))
    assert slots.memory.bytes_used > 32_000
    put(slots, "k2", LATE_US, b"")
    assert slots.memory.bytes_used < 2_500
    slots.drop(slot("k2"))
    assert slots.memory.bytes_used == 0


@given(st.lists(st.tuples(st.sampled_from("abcdef"), st.integers(0, 400), st.booleans()), max_size=60))
def test_bytes_used_is_what_is_held_and_within_its_bound(steps: list[tuple[str, int, bool]]) -> None:
    slots = slots_of(3500)
    for i, (key, size, drop) in enumerate(steps):
        now_us = START_US + i * 1_000_000
        if drop and slot(key) in slots.current:
            slots.drop(slot(key))
        else:
            put(slots, key, now_us, bytes(size))
        assert slots.memory.bytes_used <= 3500
        assert set(slots.shards[0].slots) == set(slots.current)
    for name in list(slots.current):
        slots.drop(name)
    assert slots.memory.bytes_used == 0


@given(st.sets(st.text("abc", min_size=1, max_size=4), max_size=30), st.integers(1, 7), st.integers(1, 5000))
def test_pages_name_every_slot_once_in_order(names: set[str], count_max: int, bytes_max: int) -> None:
    slots = slots_of()
    for name in sorted(names):
        put(slots, name)
    seen: list[bytes] = []
    after, more = b"", True
    while more:
        page, more, _ = page_of(slots, slots.shards[0], after, count_max, bytes_max)
        assert page or not more
        assert len(page) <= count_max
        for stored in page:
            after = stored.header[95:-2]
            seen.append(after)
    assert seen == sorted(slot(name) for name in names)
