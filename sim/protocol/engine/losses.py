"""Knows when a run has left the promise that acknowledged data lasts (§5, guarantee 9), and for which shards."""

from typing import Final

from quorumcache.core.model import header_is_delete, header_slot, header_writer
from sim.base.clock import World
from sim.protocol.checkers.base import BEYOND_F, EVICTED_KEYS, View
from sim.protocol.world.nodes import NodeProcess

#: Stands for all entries or generations of a key.
ANY_TIME_US: Final = 1
_RECOUNT_US: Final = 50_000


def is_faulty(node: NodeProcess, shard: int) -> bool:
    """Return whether `node` counts among the f: it lies, or it has yet to recover the shard."""
    if node.is_byzantine or node.wiped or node.is_waiting:
        return True
    return node.index not in node.configuration.shard_groups[shard].members or node.node.slots.shards[shard].recovering


def _is_unknown(node: NodeProcess, slot: bytes) -> bool:
    """Return whether `node` recovers and lacks the key. It then shows readers a floor above all entries."""
    slots = node.node.slots
    place = slots.place_of(slot)
    return slots.shard(slot).recovering and place not in slots.current and place not in slots.keys


class Losses:
    """The shards of a run in which more than f nodes were faulty at once, and until when."""

    def __init__(self, view: View, world: World) -> None:
        self._view = view
        self._world = world
        self._beyond_f: set[int] = set()
        #: Shard -> the highest time that a stamp could have when the shard was last within the promise again.
        self._mended_us: dict[int, int] = {}
        self._is_looking = False

    def count_faults(self) -> None:
        """Call this before a node restarts, and when an epoch begins."""
        self._beyond_f.update(filter(self._is_beyond_f, range(len(self._view.configuration.shard_groups))))
        if not self._is_looking:
            self._is_looking = True
            self._look(None, None)

    def _is_beyond_f(self, shard: int) -> bool:
        view = self._view
        members = view.configuration.shard_groups[shard].members
        return sum(is_faulty(view.node_at(index), shard) for index in members) > view.configuration.f

    def _look(self, _first: object, _second: object) -> None:
        """Note how long nodes take to recover."""
        view = self._view
        for shard in [shard for shard in self._beyond_f if not self._is_beyond_f(shard)]:
            self._beyond_f.remove(shard)
            self._mended_us[shard] = view.now_us + 2 * view.max_skew_us
        view.exact_losses.note_lacks(view.nodes, view.configuration, view.now_us + _RECOUNT_US)
        self._world.at(view.now_us + _RECOUNT_US, self._look)

    def excuse(self, slot: bytes, time_us: int) -> str:
        """See `View.excuse_for_loss`. A floor excuses nothing. It only shows which keys a cause can have affected."""
        view = self._view
        correct = [node for node in view.nodes if node.serves(slot) and not node.is_byzantine]
        shard = view.configuration.shard_of(slot)
        if shard in self._beyond_f and any(_is_unknown(node, slot) for node in correct):
            return BEYOND_F
        if all(node.node.slots.floor_of(slot) < time_us for node in correct):
            return ""
        if shard in self._beyond_f or time_us <= self._mended_us.get(shard, -1):
            return BEYOND_F
        slot = correct[0].node.slots.place_of(slot)
        if time_us <= view.room.lost_until_us(slot):
            return EVICTED_KEYS
        if view.revoked and not self._writers_of(slot).isdisjoint(view.revoked):
            return "keys of a revoked writer"
        if self._was_passed_early(slot, time_us):
            return "keys that a node has reaped early in a script, as a full node does"
        return ""

    def _writers_of(self, slot: bytes) -> set[bytes]:
        """Return the writers of a plain key, or those who have deleted a key with fields."""
        view = self._view
        evil = [raw for raw in view.evil_headers if header_slot(raw) == slot]
        ops = [op for op in view.ops if op.slot == slot and op.kind != "read"]
        if view.nodes[0].node.slots.type_of(slot) is not None:
            evil = list(filter(header_is_delete, evil))
            ops = [op for op in ops if op.kind == "delete"]
        return {*map(header_writer, evil), *(op.writer for op in ops)}

    def _was_passed_early(self, slot: bytes, time_us: int) -> bool:
        """Return whether a node that a script lets reap without catching up has a floor over the key, and lacked it."""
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
