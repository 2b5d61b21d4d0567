"""Remembers when a node last started without its entries, and when it had them again.

If more than f nodes of a group lacked their entries at the same time, data was lost. ops/durability.py finds that out
from the statuses. The protocol does not depend on it.
"""

from msgspec import structs

from quorumcache.core.node.lifecycle import Lifecycle
from quorumcache.core.node.lifecycle.key_record import KeyRecord
from quorumcache.storage import Storage
from quorumcache.storage.interface import EmptyStart
from quorumcache.telemetry.node_status import NodeStatus


class EmptyStarts:
    """The last empty start of the node that has `lifecycle`. `storage` keeps it through later restarts."""

    def __init__(self, lifecycle: Lifecycle, storage: Storage, record: KeyRecord, *, is_unused: bool) -> None:
        self._lifecycle = lifecycle
        self._storage = storage
        membership = lifecycle.membership
        # A node that never served has lost nothing, although it may have to recover like one that has.
        self._has_served = not is_unused and any(map(record.has_served, (*membership.known, membership.configuration)))
        self._last: EmptyStart | None = None

    def note_start(self, now_us: int) -> None:
        """Call this after the lifecycle's `load` and before its `start`, so that no crash can hide an empty start."""
        if self._lifecycle.resumed:
            self._last = self._storage.last_empty_start()
        elif self._has_served:
            self._keep(EmptyStart(now_us, epoch=self._lifecycle.membership.configuration.epoch))

    def update(self, now_us: int) -> None:
        """Note if the recovery has ended, or has given up entries."""
        last = self._last
        if last is None or last.recovered_us or last.gave_up:
            return
        node = self._lifecycle.membership.node
        silent = node.slots.instances.silent
        groups = node.configuration.shard_groups
        served = (x for x in node.slots.shards if node.index in groups[x.number].members)
        if any(recovery.given_up_count for recovery in self._lifecycle.recoveries):
            self._keep(structs.replace(last, gave_up=True))
        elif not any(shard.recovering or shard.number in silent for shard in served):
            self._keep(structs.replace(last, recovered_us=now_us))

    def status(self, now_us: int) -> NodeStatus:
        """Return the field `empty_start` of the node's status."""
        self.update(now_us)  # The status must not say that the node is ready while its recovery is still open here.
        return {"empty_start": None if self._last is None else structs.asdict(self._last)}

    def _keep(self, start: EmptyStart) -> None:
        self._last = start
        self._storage.keep_empty_start(start)
