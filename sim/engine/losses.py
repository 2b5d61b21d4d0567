"""Knows when a run has left the promise that acknowledged data lasts (§5, guarantee 9), and for which shards."""

from __future__ import annotations

from typing import Final

from quorumcache.core.model import header_slot, header_writer
from quorumcache.core.types.base import base_slot_of
from sim.checkers.base import BEYOND_F, View
from sim.world.nodes import NodeProcess

#: Stands for all entries or generations of a key.
ANY_TIME_US: Final = 1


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
            return BEYOND_F
        if "evict" in view.features:
            return "keys that a full node may have evicted"
        slot = correct[0].node.slots.place_of(slot)
        if view.revoked and not self._writers_of(slot).isdisjoint(view.revoked):
            return "keys of a revoked writer"
        if self._was_passed_early(slot, time_us):
            return "keys that a node without anti-entropy has missed or reaped"
        return ""

    def _writers_of(self, slot: bytes) -> set[bytes]:
        view = self._view
        evil = (header_writer(raw) for raw in view.evil_headers if base_slot_of(header_slot(raw)) == slot)
        return {*evil, *(op.writer for op in view.ops if (op.base or op.slot) == slot and op.kind != "read")}

    def _was_passed_early(self, slot: bytes, time_us: int) -> bool:
        """Return whether a node that the run lets reap without catching up has a floor over the key, and lacked it."""
        correct = [node for node in self._view.nodes if not node.is_byzantine]
        times_us = {time_us}
        if time_us == ANY_TIME_US:
            times_us = {each_us for node in correct for each_us in node.stored_keys.times.get(slot, ())}
        return any(
            node.node.slots.floor_of(slot) >= each_us and node.stored_keys.has_missed_or_ended(slot, each_us)
            for node in correct
            if node.has_reaped_early
            for each_us in times_us
        )
