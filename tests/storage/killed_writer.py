"""A process that stores frame after frame and reports each one, until it is killed. For test_killed.py.

A *frame* is here the changes that one frame of requests causes. Storage writes them in one transaction.
"""

import os
import random
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, Final

from quorumcache.core.node.store.slots import Slots
from quorumcache.storage import Identity, SqliteStorage
from tests.support.slot_steps import OPERATIONS, apply, new_slots

IDENTITY: Final = Identity("test", b"c" * 32, b"k" * 32)
#: Storage does not keep how often keys were used, so a restarted node would evict other entries. Avoid evictions.
_ROOM_BYTES: Final = 1 << 24
#: After this many calls of `frame`, SQLite overwrites its log from the start. A kill then leaves old bytes behind a
#: half-written transaction.
RESTART: Final = 20


def roomy_slots() -> Slots:
    """Return new slots that never evict."""
    slots = new_slots()
    slots.memory.bytes_max = _ROOM_BYTES
    return slots


def frame(number: int) -> list[Any]:
    """Return what frame `number` does to the slots: the same in every process."""
    if number % 16:
        # Quick to make, so that most kills come while SQLite writes.
        return [("floor", number % 4, number)]
    chance = random.Random(number)
    return [(chance.choice(OPERATIONS), chance.randrange(4), chance.randint(1, 30)) for _ in range(12)]


def opened(path: Path) -> tuple[SqliteStorage, Slots, bool]:
    """Open storage as a node does: the slots have what was stored, or nothing."""
    storage, slots = SqliteStorage(path), roomy_slots()
    resumed = storage.open(IDENTITY, slots)
    return storage, slots if resumed else roomy_slots(), resumed


def write(path: Path, first: int, stored: Connection) -> None:
    """Store frames from number `first` on, and send the number of each one that is stored."""
    storage, slots, _ = opened(path)
    journal = slots.journal
    assert journal is not None
    if first == 1:
        journal.shards.update({shard.number: shard for shard in slots.shards})
    number = first
    while True:
        apply(slots, frame(number))
        storage.write(journal, slots)
        journal.clear()
        os.write(stored.fileno(), number.to_bytes(4, "big"))
        number += 1
        if number % RESTART == 0:
            assert storage._database is not None
            storage._database.execute("PRAGMA wal_checkpoint(RESTART)").fetchall()
