"""Answers the requests by which loaders and deletions learn of each other (§3c). store/loads.py has the state."""

import heapq

from quorumcache.core import messages as m
from quorumcache.core.config.rights import DELETE_ROLE, WRITE
from quorumcache.core.model import HASH_BYTES, slot_parts
from quorumcache.core.node.state import NodeState
from quorumcache.core.node.store.loads import BulkDeletion


def note_loads(node: NodeState, request: m.NoteLoads, now_us: int, client: bytes | None) -> m.LoadsReply:
    """Answer a `NoteLoads`. A client without the right to write can store nothing. Raises Malformed."""
    times_us = [node.loads.note_loader(x, now_us) if _may(node, client, WRITE, x) else 0 for x in request.slots]
    return m.LoadsReply(request.id, now_us, times_us)


def stop_loads(node: NodeState, request: m.StopLoads, now_us: int, client: bytes | None) -> m.LoadsReply:
    """Answer a `StopLoads`. Raises Malformed."""
    for slot in request.slots:
        if _may(node, client, DELETE_ROLE, slot):
            node.loads.note_deletion(slot, now_us)
    return m.LoadsReply(request.id, now_us, [node.loads.loading_until_us(slot, now_us) for slot in request.slots])


def scan_loads(node: NodeState, request: m.ScanLoads, now_us: int, client: bytes | None) -> m.ScanLoadsReply:
    """Answer a `ScanLoads` with the keys that `client` may delete, in the order of a `Scan`. Raises Malformed."""
    configuration = node.configuration
    loads = node.loads
    shards = configuration.shards_of_groups[node.served_group(request.group).id]
    deletion = BulkDeletion(request.namespace, request.prefix, request.infix, client)
    if client is None or configuration.writer_by_key(client) is not None:
        loads.note_bulk_deletion(deletion, now_us)
    start = request.start
    keys: list[bytes] = []
    size = 0

    def reply(stop: m.Position | None) -> m.ScanLoadsReply:
        digests = b"\1" * HASH_BYTES * len(keys)
        return m.ScanLoadsReply(request.id, now_us, keys, digests, stop, max(0, loads.blind_until_us - now_us))

    for shard in shards:
        if shard < start.shard or not (slots := loads.slots_in(shard)):
            continue
        after = start.after if shard == start.shard else b""
        places = [
            (len(key), key)
            for namespace, key, _ in map(slot_parts, slots)
            if (len(key), key) > (len(after), after) and deletion.covers(namespace, key, configuration)
        ]
        for length, key in heapq.nsmallest(request.count - len(keys), places):
            keys.append(key)
            size += length
            if len(keys) == request.count or size >= m.SCAN_BYTES_MAX:
                return reply(m.Position(shard, key))
    return reply(None)


def admits_result(node: NodeState, slot: bytes, since_us: int, now_us: int) -> bool:
    """Return whether a loader that began at `since_us` may store its result, and remember it until its commit.

    The loader has asked for deletions itself. This rule is for one that has stood still since then.
    """
    return node.loads.note_loader(slot, now_us) <= since_us + node.configuration.max_skew_us


def _may(node: NodeState, client: bytes | None, role: str, slot: bytes) -> bool:
    """Return whether `client` has `role` for a key without fields. Raises Malformed."""
    namespace, key, field = slot_parts(slot)
    return not field and (client is None or node.rights.may(client, role, namespace, key))
