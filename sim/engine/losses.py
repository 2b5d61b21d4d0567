"""Knows when a run has left the promise that acknowledged data lasts (§5, guarantee 9), and for which shards."""

from __future__ import annotations

from sim.checkers.base import View
from sim.world.nodes import NodeProcess


def is_faulty(node: NodeProcess, shard: int) -> bool:
    """Return whether `node` counts among the f: it lies, or it has yet to recover the shard."""
    if node.is_byzantine or node.wiped or node.is_waiting:
        return True
    return node.index not in node.configuration.shard_groups[shard].members or node.node.slots.shards[shard].recovering


class Losses:
    """The shards of a run in which more than f nodes were faulty at once."""

    def __init__(self, view: View) -> None:
        self._view = view
        self._beyond_f: set[int] = set()

    def count_faults(self) -> None:
        """Call this before a node restarts, and when an epoch begins."""
        view = self._view
        for shard, group in enumerate(view.configuration.shard_groups):
            if sum(is_faulty(view.node_at(index), shard) for index in group.members) > view.configuration.f:
                self._beyond_f.add(shard)

    def excuse(self, slot: bytes, time_us: int) -> str:
        """See `View.excuse_for_loss`. A floor excuses nothing. It only shows which keys a cause can have affected."""
        view = self._view
        correct = [node for node in view.nodes if node.serves(slot) and not node.is_byzantine]
        if all(node.node.slots.floor_of(slot) < time_us for node in correct):
            return ""
        if view.configuration.shard_of(slot) in self._beyond_f:
            return "keys of a shard with more than f faulty nodes"
        if "evict" in view.features:
            return "keys that a full node may have evicted"
        if view.revoked:
            return "keys below a revoked writer's entries"
        if any(node.has_reaped_early for node in view.nodes if not node.is_byzantine):
            return "keys of a node that the run lets reap before it has caught up"
        return ""
