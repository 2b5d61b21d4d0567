"""Lets entries that arrived one by one share the hashes of their batch, in place of a Merkle path each.

The shared tree costs as much as the leaves of a written batch. A batch gets it once its entries' paths cost more. So a
node that recovers has room for all that its peers have. Storage keeps a path in each row.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping

from quorumcache.core import merkle
from quorumcache.core.node.store.memory import PATH_OVERHEAD_BYTES, Memory, Pool
from quorumcache.core.node.store.records import StoredEntry


def share_path(
    memory: Memory, current: Mapping[bytes, StoredEntry], slot: bytes, place_of: Callable[[bytes], bytes]
) -> None:
    """Move the path of a plain entry that has just become current into its batch, if that saves memory."""
    held, slots = current[slot], [slot]
    batch = held.batch
    if not held.path or batch.leaves or merkle.NO_HASH in held.path:
        return
    if batch.tree is None:
        (slots := memory.with_paths.setdefault(batch, [])).append(slot)
        size = merkle.tree_bytes(batch.count)
        if len(slots) * _path_cost(held) < size:
            return
        saved = Counter[Pool]()
        for each in slots:
            saved[memory.pool_of(each)] += _path_cost(current[each])
        if not memory.grow_batch(batch, size, saved):
            return
        batch.tree = bytearray(size)
        del memory.with_paths[batch]
    for each in slots:
        held = current[each]
        merkle.add_path(batch.tree, batch.count, held.position, held.digest, held.path or b"")
        memory.charge(place_of(each), -_path_cost(held))
        held.path = None


def _path_cost(held: StoredEntry) -> int:
    return PATH_OVERHEAD_BYTES + len(held.path or b"")
