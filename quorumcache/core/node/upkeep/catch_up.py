"""Draws conclusions from anti-entropy's comparisons with several peers (§7, catch up; §8, rule 11).

They show up to which time a node has caught up on a shard, and which of its keys may be leftovers.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

from quorumcache.core.model import TIME_US_MAX, header_is_delete
from quorumcache.core.node.fences import reached_by
from quorumcache.core.node.node import Node
from quorumcache.core.node.reports import time_at


class CatchUp:
    """The comparisons of the shards `numbers`, which the node shares with peers, in one epoch."""

    def __init__(self, node: Node, numbers: Iterable[int]) -> None:
        self._node = node
        #: Shard -> peer -> when the last complete comparison began.
        self._compared_us: dict[int, dict[int, int]] = {number: {} for number in numbers}
        #: Shard -> peer -> the node's keys that the peer's last list lacked.
        self._lacked: dict[int, dict[int, set[bytes]]] = {}
        for number in self._compared_us:
            shard = node.slots.shards[number]
            if shard.caught_up_us == TIME_US_MAX:
                shard.caught_up_us = 0

    def compared(self, number: int, peer: int, began_us: int) -> None:
        """Note that the node has fetched all that `peer` held in a shard at `began_us`."""
        slots, times_us = self._node.slots, self._compared_us[number]
        times_us[peer] = began_us
        # One of any 2f peers is a correct holder of each write that was complete by then. A write with a later stamp
        # than this may still have been on its way.
        time_us = reached_by(self._node.configuration.q - 1, times_us.values()) - slots.promise_age_us
        slots.catch_up(slots.shards[number], time_us)

    def lacks(self, number: int, peer: int, lacked: Collection[bytes], now_us: int) -> None:
        """Note which of the node's keys in a shard `peer` lacks. Suspect those that f+1 peers lack."""
        if not lacked and number not in self._lacked:
            return
        found = [slot for slot in lacked if self._may_be_left_over(slot, now_us)]
        by_peer = self._lacked.setdefault(number, {})
        by_peer[peer] = set(found)
        for slot in found:
            if sum(slot in each for each in by_peer.values()) > self._node.configuration.f:
                self._node.suspects.add(slot)

    def _may_be_left_over(self, slot: bytes, now_us: int) -> bool:
        """Leave out keys with other rules, young ones, and those that the node reaps or evicts anyway."""
        slots, configuration = self._node.slots, self._node.configuration
        if configuration.is_exact(slot) or configuration.is_primary(slot) or slot in slots.memory.pool_of(slot).overdue:
            return False
        time_us = time_at(slots, slot)
        if time_us >= now_us - configuration.op_time_us or header_is_delete(slots.current[slot].header):
            return False
        return not slots.has_evicted_since(slot, time_us)
