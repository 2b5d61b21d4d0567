"""§3: A read shows nothing that a power cut can take back, and waits for no other key."""

import asyncio
import random
from contextlib import closing

from quorumcache.core.types.base import field_slot
from quorumcache.storage.syncing import Syncer
from tests.storage.stored_node import Kept, directory
from tests.support.slot_steps import KEYS, OPERATIONS, new_slots, picture


def _state_of(kept: Kept, key: bytes) -> tuple[object, ...]:
    whole = picture(kept.slots)
    return whole["entries"].get(key), whole["promises"].get(key), whole["shards"][kept.slots.shard(key).number]


async def test_a_read_waits_if_its_key_or_shard_differs_from_the_synced_state() -> None:
    draw, spared_count = random.Random(0), 0
    with directory() as path, closing((kept := Kept(path, durability="power")).storage) as storage:
        for time_s in range(1, 150):
            if (waiting := storage.synced()) is not None:
                await waiting
            durable = {key: _state_of(kept, key) for key in KEYS}
            for _ in range(3):  # The first write begins a sync, and the others wait for the next.
                kept.frame([(draw.choice(OPERATIONS), draw.randrange(len(KEYS)), time_s)])
                for key in KEYS:
                    if storage.synced([key]) is None:
                        assert _state_of(kept, key) == durable[key]
                        spared_count += storage.synced() is not None
    assert spared_count


async def test_a_read_waits_for_all_fields_of_its_key_and_shares_the_running_sync() -> None:
    slots = new_slots()
    slots.journal.entries[field_slot(KEYS[0], b"written")] = None
    with closing(Syncer(lambda: None)) as syncer:
        syncer.wrote((slots.journal, slots.configuration))
        assert syncer.wait([KEYS[1]]) is None
        await asyncio.gather(*(syncer.wait([slot]) for slot in (KEYS[0], field_slot(KEYS[0], b"other"), b"")))
        assert syncer.syncs_count == 1
        syncer.wrote()  # A move to the next epoch may change any key.
        await syncer.wait([KEYS[1]])
