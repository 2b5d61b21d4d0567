"""Helps a peer to find out whether its old entry was deleted long ago, or whether the other nodes have missed it.

Nodes soon forget the deletion of a compare-and-set (*exact*) key, so both cases look the same. To keep deleted keys
from coming back, a node refuses old writes of keys that it lacks. Its *fence* is the time up to which it refuses them.
An entry that a quorum refuses is *obsolete*, and the peer may drop it. So this node answers with its own fence, and
with the time up to which it knows that a quorum refuses the key. upkeep/exact/disputes.py has the side that asks (§17,
obsolete entries).
"""

from typing import Final

from quorumcache.core import messages as m
from quorumcache.core.model import Malformed, slot_parts
from quorumcache.core.node.handlers.exact.rules import instances_of
from quorumcache.core.node.state import NodeState
from quorumcache.core.node.store.exact.instances import Instances
from quorumcache.core.node.store.records import Shard
from quorumcache.core.quorum import reached_by

NO_FENCE: Final = m.SlotFence(b"", 0, 0)


def answer(node: NodeState, request: m.Fences, now_us: int) -> m.Reply:
    """Answer a `Fences` request. Raises Malformed."""
    instances = instances_of(node)
    shards = of_shards(node, instances, request.shards, now_us) if request.shards else []
    slots = [_of_slot(node, instances, slot, now_us) for slot in request.slots]
    return m.FencesReply(request.id, now_us, node.incarnation, shards, slots)


def of_shards(node: NodeState, instances: Instances, numbers: list[int], now_us: int) -> list[int]:
    """Return the fence of each shard: the lowest of its slots that are or will be empty. Only a silent one has 0."""
    configuration = node.configuration
    current = node.slots.current
    limits_us = dict.fromkeys(instances.unsure, 0)
    for slot, instance in instances.items():
        if instance.open_from_us and (slot not in current or node.slots.reaper.will_reap(current[slot].header)):
            number = configuration.shard_of(slot)
            below_us = instance.open_from_us - 1
            limits_us[number] = min(below_us, limits_us.get(number, below_us))
    fences_us = []
    named_us = instances.named_fences_us
    for number in numbers:
        shard = node.shard_numbered(number)
        fence_us = 0
        if shard.exact_floor_us:  # Most shards have never forgotten an exact entry.
            fence_us = min(_fence_us(node, instances, shard, now_us), limits_us.get(number, now_us))
            named_us[number] = max(fence_us, named_us.get(number, 0))
        fences_us.append(0 if number in instances.silent else fence_us or 1)
    return fences_us


def _of_slot(node: NodeState, instances: Instances, slot: bytes, now_us: int) -> m.SlotFence:
    """Return the node's knowledge of `slot`. Raises Malformed if the slot is not exact."""
    slot_parts(slot)
    if not instances.of(slot):
        raise Malformed("only the slots of exact namespaces have fences")
    if instances.is_silent(slot):
        return NO_FENCE
    stored = node.slots.current.get(slot)
    locked = instances.get(slot).locked
    shard = node.slots.shard(slot)
    if stored is not None:
        return m.SlotFence(stored.digest, 0, 0) if locked is None else NO_FENCE
    fence_us = min(_fence_us(node, instances, shard, now_us, shard.namespace_floor_of(slot)), instances.floor_in(slot))
    peers_us = reached_by(node.configuration.q - 1, instances.comparisons.fences_in(shard.number, slot))
    return m.SlotFence(b"", fence_us, min(fence_us, max(peers_us, instances.forgotten_end_us(slot))))


def _fence_us(node: NodeState, instances: Instances, shard: Shard, now_us: int, own_us: int = 0) -> int:
    """Return the fence of the shard's empty slots that have no lock, in a namespace with the own floor `own_us`.

    A vote lets a recent header pass the floor (`exact.is_open`), so the fence stays below such headers.
    """
    if node.index not in node.configuration.shard_groups[shard.number].members:
        return 0
    return max(0, min(max(shard.exact_floor_us, own_us), now_us - instances.gap_us - instances.life_us))
