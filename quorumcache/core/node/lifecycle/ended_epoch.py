"""Answers requests that still arrive for a configuration of the cluster (an *epoch*) that this node has ended.

Clients are rejected, because they could otherwise miss a write of the next epoch. But nodes that take over a part of
the keys still need the old data, so those nodes may fetch it for a while. proofs/seals.py ends the epoch, and
node/upkeep/recovery.py has the side that fetches (§9).
"""

from typing import Final

from quorumcache.core import messages as m
from quorumcache.core.node.node import Node
from quorumcache.core.node.store.index import SlotIndex
from quorumcache.core.proofs.seals import EpochSealer

#: How long a node keeps the shards that it no longer serves. Each report to a joining node restarts this time.
LEFT_KEPT_US: Final = 3_600_000_000
_FOR_JOINERS: Final = "this epoch has ended, so only nodes of the next epoch may ask for its reports"


class EndedEpoch:
    """Keeps the state of `node` after `ending` has sealed its epoch.

    Joining nodes need this state until they have recovered, also if this node leaves the cluster. Its slots no longer
    change. Raises ValueError if the epoch is not sealed.
    """

    def __init__(self, node: Node, ending: EpochSealer) -> None:
        if ending.successor is None:
            raise ValueError("the epoch goes on: nothing has sealed it")
        self.node = node
        self.ending = ending
        self._successor = ending.successor.configuration
        #: When to forget the shards that the node left. None until `note_next_epoch` is called.
        self._kept_to_us: int | None = None
        self._is_forgotten = False

    def note_next_epoch(self, now_us: int) -> None:
        """Note that this node has begun the next epoch. Keep the shards that it left for LEFT_KEPT_US from now."""
        self._kept_to_us = now_us + LEFT_KEPT_US

    def keeps_left(self, now_us: int) -> bool:
        """Return whether the next epoch has begun, and this object still has the shards that the node left.

        This call forgets those shards if nobody has asked for them for LEFT_KEPT_US.
        """
        if self._kept_to_us is None:
            return False
        if now_us >= self._kept_to_us and not self._is_forgotten:
            self.forget()
        return not self._is_forgotten

    def forget(self) -> None:
        """Free the shards that the node left. Call this only after the next epoch has begun."""
        self._is_forgotten = True
        slots = self.node.slots
        slots.current = {}
        slots.keys = {}
        for shard in slots.shards:
            shard.slots = SlotIndex()
        slots.instances.leave(())

    def may_ask(self, client: bytes | None) -> bool:
        """Return whether `client` may ask for reports."""
        return client is None or self._successor.node_by_key(client) is not None

    def handle(self, request: m.Request, now_us: int, client: bytes | None = None) -> m.Reply:
        """Answer a request of the ended epoch.

        A node of the next epoch gets reports of shards that this node was not recovering itself. Anybody else who asks
        for a report gets `NOT_ALLOWED`. Other requests are rejected with `SEALED`. If sealed nodes still answered
        reads, a client could miss a write of the next epoch.
        """
        node = self.node
        if request.configuration != node.configuration.digest:
            return node.handle(request, now_us, client)  # The answer is WRONG_CONFIGURATION.
        is_exact = isinstance(request, m.ExactReport)
        is_needless = is_exact and not self._successor.exact_prefixes
        if not isinstance(request, m.Report | m.ExactReport) or is_needless:
            digest = self._successor.digest.hex()[:16]
            return m.Reject(
                request.id,
                now_us,
                m.SEALED,
                f"epoch {node.configuration.epoch} has ended at this node. The next is epoch {self._successor.epoch}, "
                f"configuration {digest}: fetch that one",
            )
        if client is not None and not self.may_ask(client):
            node.denied(client, "report")
            return m.Reject(request.id, now_us, m.NOT_ALLOWED, _FOR_JOINERS)
        shards = node.slots.shards
        if request.shard >= len(shards):
            return node.handle(request, now_us)
        instances = node.slots.instances
        if is_exact and instances.is_unsure(request.shard):
            return self._silent(request, now_us, "this node had not recovered the shard's exact keys when it sealed")
        if not is_exact and shards[request.shard].recovering:
            # If this empty report counted towards q reports, it would hide entries that other nodes have.
            return self._silent(request, now_us, "this node was recovering the shard itself when it sealed")
        if self._kept_to_us is not None:
            if not self.keeps_left(now_us):
                return self._silent(request, now_us, "this node left the shard long ago, and has forgotten it")
            self._kept_to_us = now_us + LEFT_KEPT_US
        if is_exact and not instances.prefixes:
            # The next epoch adds the first exact namespace, so there are no locks to report.
            return m.ExactReportReply(request.id, now_us, shards[request.shard].floor_us, [], False)
        return node.handle(request, now_us)

    def _silent(self, request: m.Request, now_us: int, why: str) -> m.Reject:
        return m.Reject(request.id, now_us, m.SEALED, why)
