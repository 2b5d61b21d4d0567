"""Plays the human operator, who must step in if a compare-and-set ("exact") key stays blocked after all faults.

The operator follows docs/operate/lost-memory.md: find the key with `status --deep`, then run `accept-loss`. The product
may block a key only if two things have both happened. First, some node has run out of memory. Second, one node missed
the key's write or deletion while another had lost its disk. The run fails its check `blocked-keys` if a key is blocked
without both, or if the manual's steps do not work.
"""

import asyncio
from typing import Final

from quorumcache.core.config.amend import accept_loss
from quorumcache.core.config.first import READER_NAME
from quorumcache.core.model import slot_of
from quorumcache.ops.blocked_keys import disputed_keys
from quorumcache.ops.divergence import diverging
from sim.machines.environment import FastKey
from sim.product.world.cluster import Cluster
from sim.product.world.stage import Stage

#: Nodes get this time to repair a slot by themselves. It is 16 `op_time`, their longest timer.
_REPAIR_S: Final = 8.0
_GLANCE_S: Final = 0.25
_STATUS_S: Final = 10.0


class Operator:
    """Watches all clusters of a stage."""

    def __init__(self, stage: Stage) -> None:
        self._stage = stage
        #: The slots for which a loss was accepted.
        self.unblocked: set[bytes] = set()

    async def watch(self) -> None:
        """Act on slots that stay blocked without any fault. Return after a violation."""
        while True:
            await asyncio.sleep(_GLANCE_S)
            for cluster in list(self._stage.clusters):
                if (slots := await self._staying_blocked(cluster)) and (problem := await self._mend(cluster, slots)):
                    self._stage.report.verdict("blocked-keys", problem)
                    return

    async def _staying_blocked(self, cluster: Cluster) -> set[bytes]:
        slots = _blocked(cluster)
        for _ in range(round(_REPAIR_S / _GLANCE_S)):
            if not (slots and self._stage.is_healed):
                return set()
            await asyncio.sleep(_GLANCE_S)
            slots &= _blocked(cluster)
        return slots

    async def _mend(self, cluster: Cluster, slots: set[bytes]) -> str:
        """Run `status --deep` and `accept-loss`. Return the problem, or an empty string."""
        report = self._stage.report
        named = await _blocked_in_status(cluster)
        if not ((slots := slots & _blocked(cluster)) and self._stage.is_healed):
            return ""
        stored = {slot: _headers_in(cluster, slot) for slot in sorted(slots)}
        for slot, headers in stored.items():
            if not any(node.machine.was_full for node in cluster.nodes):
                return f"{slot!r} is blocked, although all nodes had room"
            if not cluster.missed_during_loss.intersection(headers):
                return f"{slot!r} is blocked, although no node missed its write while another had lost its disk"
            if slot not in named:
                return f"{slot!r} is blocked, and `status --deep` does not name it"
        report.leave_out(
            "progress", "keys of full nodes that needed accept-loss", f"the operator accepts the loss of {list(stored)}"
        )
        report.result.counts["accepted losses"] += 1
        self.unblocked |= slots
        await cluster.change(accept_loss)
        if stuck := await self._staying_blocked(cluster):
            return f"{sorted(stuck)} stay blocked after `accept-loss`"
        if self._stage.is_healed:
            report.verdict("blocked-keys")
        return ""


def _blocked(cluster: Cluster) -> set[bytes]:
    return _doubtful(cluster) | _split(cluster)


def _split(cluster: Cluster) -> set[bytes]:
    """Return the slots whose entry half of the nodes hold, while the others have not even its lock."""
    return {
        slot
        for node in cluster.nodes
        for slot in node.split
        if cluster.shape.f < len(_headers_in(cluster, slot)) <= 2 * cluster.shape.f
        and not any(peer.has_lock(slot) for peer in cluster.group_of(slot) if slot not in peer.node.slots.current)
    }


def _doubtful(cluster: Cluster) -> set[bytes]:
    """Return the doubtful slots in which one peer has an entry, and another has not even its lock.

    A slot is doubtful too while a node has no room for it. That ends without an operator.
    """
    found = set[bytes]()
    for node in cluster.nodes:
        for slot in node.doubtful:
            peers = [peer for peer in cluster.group_of(slot) if peer is not node]
            empty = [peer for peer in peers if slot not in peer.node.slots.current]
            if len(empty) < len(peers) and not all(peer.has_lock(slot) for peer in empty):
                found.add(slot)
    return found


def _headers_in(cluster: Cluster, slot: bytes) -> list[bytes]:
    return [entry.header for node in cluster.group_of(slot) if (entry := node.node.slots.current.get(slot))]


async def _blocked_in_status(cluster: Cluster) -> set[bytes]:
    """Return the slots that `status --deep` calls blocked. These are the steps of ops/examination.py without HTTP."""
    configuration = cluster.signed.configuration
    divergence = await diverging(configuration, timeout_s=_STATUS_S)
    shards = divergence.undecided.union(*divergence.odd.values())
    doubting = {node.node.index for node in cluster.nodes if node.doubtful}
    found = await disputed_keys(configuration, FastKey(READER_NAME), shards, doubting=doubting, timeout_s=_STATUS_S)
    return {slot_of(each.namespace.encode(), each.key) for each in found.keys if each.failures_left < 0}
