"""The journal names everything that changed in a node's slots, and can undo it.

A reply waits until the changes that it depends on are stored (§3).
"""

from typing import Any

from hypothesis import given

from quorumcache.core.node.store.slots import Slots
from tests.support.slot_steps import KEYS, SECOND_US, apply, new_slots, steps


def _held(slots: Slots) -> dict[str, Any]:
    return {
        "current": {key: id(held) for key, held in slots.current.items()},
        "open": {key: [id(p) for p in open_] for key, open_ in slots.open.items()},
        "promises": {id(p) for p in slots.promises},
        "bytes": slots.memory.bytes_used,
        "shards": {key: shard.number for shard in slots.shards for key in shard.slots},
    }


def _bounds(slots: Slots) -> list[tuple[int, bool]]:
    return [(shard.floor_us, shard.recovering) for shard in slots.shards]


@given(steps, steps)
def test_undo_restores_entries_and_floors(before: list[Any], after: list[Any]) -> None:
    slots = new_slots()
    journal = slots.journal
    assert journal is not None
    apply(slots, before)
    journal.clear()
    held, bounds = _held(slots), _bounds(slots)
    apply(slots, after)
    active = [shard.recovering for shard in slots.shards]
    slots.undo(journal)
    assert _held(slots) == held
    assert [shard.floor_us for shard in slots.shards] == [floor_us for floor_us, _ in bounds]
    assert slots.floors.max_us >= max(floor_us for floor_us, _ in bounds)
    # A shard that became active stays active. This is stored as soon as storage works again.
    assert [shard.recovering for shard in slots.shards] == active
    assert all(shard.number in journal.shards for shard in slots.shards if bounds[shard.number][1] != shard.recovering)


@given(steps, steps)
def test_the_journal_names_every_change(before: list[Any], after: list[Any]) -> None:
    slots = new_slots()
    journal = slots.journal
    assert journal is not None
    apply(slots, before)
    journal.clear()
    current, bounds = dict(slots.current), _bounds(slots)
    open_ = {key: tuple(here) for key, here in slots.open.items()}
    apply(slots, after)
    for key in KEYS:
        if key in journal.entries:
            assert journal.entries[key] is current.get(key)
        else:
            assert slots.current.get(key) is current.get(key)
        if key in journal.promises:
            assert journal.promises[key] == open_.get(key, ())
        else:
            assert tuple(slots.open.get(key, ())) == open_.get(key, ())
    for shard, bound in zip(slots.shards, bounds, strict=True):
        assert shard.number in journal.shards or (shard.floor_us, shard.recovering) == bound


@given(steps)
def test_the_journal_names_batches_whose_last_entry_was_dropped(some: list[Any]) -> None:
    slots = new_slots()
    journal = slots.journal
    assert journal is not None
    apply(slots, some)
    batches = {id(stored.batch) for stored in slots.current.values()}
    journal.clear()
    for key in list(slots.current):
        slots.drop(key)
    assert {id(batch) for batch in journal.released} == batches


@given(steps, steps)
def test_no_entry_is_added_or_dropped_while_storage_takes_no_writes(before: list[Any], after: list[Any]) -> None:
    slots = new_slots()
    apply(slots, before)
    slots.frozen = True
    stored = dict(slots.current)
    apply(slots, [step for step in after if step[0] == "store"])
    assert slots.current == stored
    assert not slots.reaper.reap(100 * SECOND_US, 100)
    assert not slots.drop_old_promises(1000 * SECOND_US, 100)
