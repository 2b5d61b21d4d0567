"""Bounds the counters, sets, maps and siblings that a node never evicts: those of the *kept* pool (§7b).

They may take only a *share* of the node's memory and storage, so that they never stop pages, locks or old counters.
The shares are sixteenths. Each leaves room for the writes of the next one.
"""

from typing import Final

from quorumcache.core.node.store.table import EntryTable

#: The share up to which a node promises new keys.
NEW_KEYS: Final = 12
#: The share up to which it promises that existing keys grow.
OLD_KEYS: Final = 13
#: The share up to which it stores commits and repairs.
STORED: Final = 14
_WHOLE: Final = 16
#: Exact keys and promised growth leave these parts of `PARTS` free, because even a deletion needs room at first.
RESERVED_PARTS: Final = 3
PARTS: Final = 64


def fits(table: EntryTable, cost: int, share: int) -> bool:
    """Return whether entries of this `cost` certainly fit within `share`. They take less storage than memory."""
    return fits_memory(table, cost, share) and fits_storage(table, cost, share)


def fits_memory(table: EntryTable, cost: int, share: int) -> bool:
    """Return whether the kept pool can take `cost` more bytes of memory within `share`."""
    memory = table.memory
    return memory.kept.bytes_used + cost <= _room(memory.bytes_max, memory.exact_bytes, share)


def fits_storage(table: EntryTable, size: int, share: int) -> bool:
    """Return whether the kept pool can take `size` more bytes of storage within `share`."""
    values = table.values
    return values is None or values.merged_bytes + size <= _room(values.stored_bytes_max, values.exact_bytes, share)


def is_used_up(table: EntryTable, cost: int, size: int, share: int) -> bool:
    """Return whether an entry exceeds `share` even after all values have moved to the disk. Waiting does not help."""
    hot_bytes = 0 if table.values is None else table.values.merged_hot_bytes
    return not (fits_memory(table, cost - hot_bytes, share) and fits_storage(table, size, share))


def fill_of(table: EntryTable) -> float:
    """Return how much of its room for new keys the kept pool uses. At 1, the node refuses them."""
    memory = table.memory
    values = table.values
    memory_room = _room(memory.bytes_max, memory.exact_bytes, NEW_KEYS)
    if values is None:
        return memory.kept.bytes_used / memory_room
    stored_room = _room(values.stored_bytes_max, values.exact_bytes, NEW_KEYS)
    return max((memory.kept.bytes_used - values.merged_hot_bytes) / memory_room, values.merged_bytes / stored_room)


def _room(bytes_max: int, exact_bytes: int, share: int) -> int:
    """Return the bytes that `share` gives to the kept pool. Exact keys are never evicted either."""
    reserve = 0 if share == STORED else bytes_max * RESERVED_PARTS // PARTS
    return max(1, min(bytes_max * share // _WHOLE, bytes_max - exact_bytes - reserve))
