"""A node with SQLite storage that tests can kill and load again."""

import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from quorumcache.storage import Identity, SqliteStorage
from tests.support.slot_steps import apply, new_slots, picture

IDENTITY = Identity("test", b"c" * 32, b"k" * 32)
SOME: list[Any] = [
    [("promise", 0, 1), ("promise", 1, 2), ("store", 0, 1), ("floor", 2, 9)],
    [("promise", 0, 5), ("promise", 2, 3), ("settle", 1, 2), ("store", 1, 3), ("activate", 1, 1)],
    [("store", 0, 6), ("drop", 1, 1), ("store", 3, 4), ("drop promise", 2, 1), ("promise", 3, 8)],
]


@contextmanager
def directory() -> Iterator[Path]:
    """Yield a new directory. Hypothesis calls a test many times, and each call needs its own."""
    memory = Path("/dev/shm")  # A sync is fast there, because the files are in memory.
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True, dir=memory if memory.is_dir() else None) as path:
        yield Path(path)


class Kept:
    """Slots with storage, as in a running node."""

    def __init__(self, path: Path, *, durability: str = "process", boot: str = "boot 1", **changes: Any) -> None:
        self.path = path
        self.storage = SqliteStorage(path, durability=durability, boot=boot)
        slots = new_slots()
        identity = Identity(*{**dict(zip(Identity.__struct_fields__, IDENTITY_PARTS, strict=True)), **changes}.values())
        self.resumed = self.storage.open(identity, slots)
        self.slots = slots if self.resumed else new_slots()
        assert self.slots.journal is not None
        self.journal = self.slots.journal
        if not self.resumed:
            self.journal.shards.update({shard.number: shard for shard in self.slots.shards})
            self.write()

    def write(self) -> None:
        self.storage.write(self.journal, self.slots)
        self.journal.clear()

    def frame(self, some: list[Any]) -> None:
        apply(self.slots, some)
        self.write()


IDENTITY_PARTS = (IDENTITY.cluster_id, IDENTITY.configuration, IDENTITY.key)


def killed(path: Path, to: Path) -> Path:
    """Return a copy of the files, as they are left if the process is killed now."""
    return Path(shutil.copytree(path, to))


def loaded(path: Path, **more: Any) -> dict[str, Any] | None:
    """Return the state that a node finds at its start, or None if it starts without stored state."""
    kept = Kept(path, **more)
    try:
        return picture(kept.slots) if kept.resumed else None
    finally:
        kept.storage.close()
