"""The keys of shards that a node has left, on their way from its slots to the state of the ended epoch (§9).

Moving them all when the epoch begins would stop the node for as long as that takes. So they stay in the slots at first,
where nothing changes them, and `Slots.hand_over` moves a few at a time.
"""

from quorumcache.core.node.store.fields.key import Key
from quorumcache.core.node.store.records import StoredEntry


class Departure:
    """`waiting` has the slots that are not moved yet, by shard. `current` and `keys` are the ended epoch's tables."""

    __slots__ = ("current", "keys", "waiting")

    def __init__(self, waiting: dict[int, list[bytes]]) -> None:
        self.waiting = waiting
        self.current: dict[bytes, StoredEntry] = {}
        self.keys: dict[bytes, Key] = {}
