"""Checks a simulated node after each event that has changed it: its invariants, and that its disk has followed."""

from typing import Final

from quorumcache.core.node import invariants
from quorumcache.core.node.lifecycle.stored_state import write_changes
from quorumcache.core.node.node import Node
from quorumcache.core.node.store.slots import Slots
from sim.base.disk import Disk, StateOnDisk

#: Each change is checked. The whole state is checked too, but a node with n times this many entries, promises and
#: shards gets that check only after every n-th change.
ITEMS_PER_CHANGE: Final = 32


class SelfCheck:
    """The checks of one correct node."""

    #: False if a liar forges the node's state. Mutants switch it off too, because other checkers must see their harm.
    is_on = True

    def __init__(self) -> None:
        self._counts = (0, 0, 0)
        self._changes_count = 0

    def store(self, state: StateOnDisk, node: Node) -> str:
        """Write the node's changes. Return the rule that the node breaks, or an empty string."""
        slots = node.slots
        counts = slots.memory.bytes_used, slots.memory.promises_bytes, slots.floors.max_us
        if not slots.journal and counts == self._counts:
            return ""
        self._counts = counts
        try:
            if self.is_on and slots.journal:
                invariants.check_change(node, slots.journal)
            write_changes(state, node)
            if self.is_on and self._is_due(slots):
                invariants.check_state(node)
                if state.disk is not None:
                    _check_disk(state.disk, slots)
        except AssertionError as broken:
            return f"node {node.configuration.nodes[node.index].name} breaks this rule: {broken}"
        return ""

    def _is_due(self, slots: Slots) -> bool:
        self._changes_count += 1
        if self._changes_count * ITEMS_PER_CHANGE < len(slots.current) + len(slots.promises) + len(slots.shards):
            return False
        self._changes_count = 0
        return True


def _check_disk(disk: Disk, slots: Slots) -> None:
    stored = {slot: stored_entry.digest for slot, stored_entry in disk.entries.items() if stored_entry is not None}
    assert stored == {slot: stored_entry.digest for slot, stored_entry in slots}, "the disk has the current entries"
    votes = {slot: instance for slot, instance in disk.instances.items() if instance is not None}
    assert votes == dict(slots.instances.items() if slots.instances else ()), "the disk has the votes and locks"
    assert all(disk.shards[shard.number][0] == shard.floor_us for shard in slots.shards), "the disk has the floors"
    for promise in slots.promises:
        if slots.stores_promises(slot := promise.header.slot):
            assert promise in disk.promises.get(slot, ()), "the disk has the promises of keys with fields"
        else:
            assert promise.header.time_us <= slots.floors.horizon_us, "the horizon covers the promises of registers"
