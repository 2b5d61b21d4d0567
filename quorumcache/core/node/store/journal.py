"""Records what changed in a node's slots, and what was there before.

Before replies leave, storage writes what the journal names. If that fails, `Slots.undo` takes the changes back.
"""

from collections.abc import Mapping

from quorumcache.core.node.store.records import Instance, Promise, Shard, StoredEntry
from quorumcache.core.proofs.batch import Batch


class Journal:
    """The changes since the last `clear`. The new state is in the slots.

    - `entries`, `promises`, `instances`: slot -> its previous content.
    - `shards`: the shards whose floors or state changed.
    - `floors`: shard -> its previous `floor_us`, `plain_floor_us`, `exact_floor_us` and `namespace_floors`.
    - `released`: batches that had no entry left at some moment.
    - `left`: shard -> stored entries that have left the slots with it. Storage keeps their rows for joining nodes.
    - `reported_bytes`: the memory of recovered values that can leave it once they are written.
    - `has_recovered`: whether a recovery relies on these changes, so that they cannot be undone.
    """

    __slots__ = (
        "entries",
        "floors",
        "has_recovered",
        "instances",
        "left",
        "promises",
        "released",
        "reported_bytes",
        "shards",
    )

    def __init__(self) -> None:
        self.entries: dict[bytes, StoredEntry | None] = {}
        self.promises: dict[bytes, tuple[Promise, ...]] = {}
        self.instances: dict[bytes, Instance | None] = {}
        self.shards: dict[int, Shard] = {}
        self.floors: dict[int, tuple[int, int, int, Mapping[bytes, int]]] = {}
        self.released: list[Batch] = []
        self.left: dict[int, list[StoredEntry]] = {}
        self.reported_bytes = 0
        self.has_recovered = False

    def __bool__(self) -> bool:
        return bool(self.entries or self.promises or self.shards or self.instances or self.left)

    def clear(self) -> None:
        """Forget all changes, because they are stored."""
        self.clear_undone()
        self.shards.clear()
        self.left.clear()

    def clear_undone(self) -> None:
        """Forget the changes that `Slots.undo` takes back. `shards` and `left` still have to be written."""
        self.entries.clear()
        self.promises.clear()
        self.instances.clear()
        self.floors.clear()
        self.released.clear()
        self.reported_bytes = 0
        self.has_recovered = False
