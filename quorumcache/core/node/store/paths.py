"""Lets entries that arrived one by one share the hashes of their batch, in place of a Merkle path each.

The shared tree costs as much as the leaves of a written batch. A batch gets it once its entries' paths cost more. So a
node that recovers has room for all that its peers have. Storage keeps a path in each row.
"""

from collections import Counter
from collections.abc import Callable, Mapping

from quorumcache.core import merkle
from quorumcache.core.node.store.memory import PATH_OVERHEAD_BYTES, Memory, Pool
from quorumcache.core.node.store.records import StoredEntry


def share_path(
    memory: Memory, current: Mapping[bytes, StoredEntry], slot: bytes, place_of: Callable[[bytes], bytes]
) -> None:
    """Move the path of a plain entry that has just become current into its batch, if that saves memory."""
    stored = current[slot]
    slots = [slot]
    batch = stored.batch
    if not stored.path or batch.leaves or merkle.NO_HASH in stored.path:
        return
    if batch.tree is None:
        (slots := memory.with_paths.setdefault(batch, [])).append(slot)
        size = merkle.tree_bytes(batch.count)
        if len(slots) * _path_cost(stored) < size:
            return
        saved = Counter[Pool]()
        for each in slots:
            saved[memory.pool_of(each)] += _path_cost(current[each])
        if not memory.grow_batch(batch, size, saved):
            return
        batch.tree = bytearray(size)
        del memory.with_paths[batch]
    for each in slots:
        stored = current[each]
        merkle.add_path(batch.tree, batch.count, stored.position, stored.digest, stored.path or b"")
        memory.charge(place_of(each), -_path_cost(stored))
        stored.path = None


def _path_cost(stored: StoredEntry) -> int:
    return PATH_OVERHEAD_BYTES + len(stored.path or b"")
