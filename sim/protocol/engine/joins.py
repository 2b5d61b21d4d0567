"""Knows which shards a node cannot finish joining, because too few members of the old group can report them (§9)."""

from quorumcache.core.config import Configuration
from sim.protocol.checkers.base import View
from sim.protocol.engine.losses import is_faulty
from sim.protocol.world.nodes import NodeProcess


def _is_silent(node: NodeProcess, shard: int) -> bool:
    """Return whether `node` lies, or has yet to recover plain or exact keys of `shard`."""
    instances = node.node.slots.instances
    return is_faulty(node, shard) or instances.is_unsure(shard)


class Joins:
    """The restarts and losses of the members of each ended epoch."""

    def __init__(self, view: View) -> None:
        self._view = view
        #: (epoch, node) -> at the epoch's end: the node's `restart_count`, and the shards that it could not report.
        self._at_end: dict[tuple[int, int], tuple[int, set[int]]] = {}

    def note_end(self, ended: Configuration) -> None:
        """Call this when the epoch after `ended` begins."""
        for node in self._view.nodes:
            lacked = {shard for shard in range(len(ended.shard_groups)) if _is_silent(node, shard)}
            self._at_end[ended.epoch, node.number] = node.restart_count, lacked

    def stuck_shards(self) -> set[int]:
        """Return the shards that a correct node is joining, and of whose old group more than f cannot report."""
        return {
            shard
            for node in self._view.nodes
            if not node.is_byzantine
            for before, shards in node.joining
            for shard in shards
            if sum(not self._can_report(each, before, shard) for each in self._group(before, shard)) > before.f
        }

    def _group(self, configuration: Configuration, shard: int) -> list[NodeProcess]:
        return [self._view.node_at(index, configuration) for index in configuration.shard_groups[shard].members]

    def _can_report(self, node: NodeProcess, before: Configuration, shard: int) -> bool:
        """A node reports a shard that it has left only in the next epoch, and only until it restarts."""
        present = self._view.configuration
        if node in self._group(present, shard):
            return not _is_silent(node, shard)
        restart_count, lacked = self._at_end[before.epoch, node.number]
        return shard not in lacked and node.restart_count == restart_count and present.epoch == before.epoch + 1
