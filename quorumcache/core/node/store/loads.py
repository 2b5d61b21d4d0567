"""Lets a deletion and a running loader of the same key learn of each other (§3c).

A loader tells a quorum which key it loads, and a deletion tells a quorum which keys it deletes. The two quorums share a
correct node. If that node hears of the loader first, it names the key to the deletion. Otherwise it tells the loader
when the deletion has passed. Nothing here is stored.
"""

from array import array
from collections import OrderedDict
from collections.abc import Collection
from typing import Final, NamedTuple
from zlib import crc32

from quorumcache.core.config import Configuration
from quorumcache.core.config.rights import DELETE_ROLE
from quorumcache.core.model import slot_parts

#: The memory for the records of loaders. Each takes `_RECORD_BYTES` beside its slot.
BYTES_MAX: Final = 8 << 20
_RECORD_BYTES: Final = 270
#: Beyond this many bulk deletions, the time of the oldest one holds for all keys.
DELETIONS_MAX: Final = 256
#: The deletions of single keys share this many times, by the checksum of their slots.
_KEY_TIMES: Final = 1 << 14


class BulkDeletion(NamedTuple):
    """The keys that `client` deletes. None stands for a client with all rights."""

    namespace: bytes
    prefix: bytes
    infix: bytes
    client: bytes | None

    def covers(self, namespace: bytes, key: bytes, configuration: Configuration) -> bool:
        """Return whether `key` may be one of the deleted keys."""
        if not key.startswith(self.prefix) or namespace != self.namespace or self.infix not in key:
            return False
        return self.client is None or configuration.rights_table.may(self.client, DELETE_ROLE, namespace, key)


class Loads:
    """The running loaders and the recent deletions that one node has heard of."""

    def __init__(self, configuration: Configuration, started_us: int = 0) -> None:
        self._configuration = configuration
        #: Slot -> when its record ends. The first record ends first.
        self._ends_us: OrderedDict[bytes, int] = OrderedDict()
        #: Shard -> slot -> the result of `_last_deletion_us` when the slot's record began, or a later `note_deletion`.
        self._records: dict[int, dict[bytes, int]] = {}
        self.size_bytes = 0
        self._deletions_us: OrderedDict[BulkDeletion, int] = OrderedDict()
        self._key_deletions_us = array("q")
        #: Any key may have been deleted up to this time.
        self._forgotten_us = started_us
        #: Loaders without a record may store their results until this time.
        self.blind_until_us = 0

    def note_loader(self, slot: bytes, now_us: int) -> int:
        """Remember a loader of `slot`. Return the time of the last deletion that may not have learned of it."""
        self.drop_ended(now_us)
        configuration = self._configuration
        end_us = now_us + configuration.load_memory_us
        records = self._records.setdefault(configuration.shard_of(slot), {})
        if slot not in records:
            if self.size_bytes + len(slot) + _RECORD_BYTES > BYTES_MAX:
                self.blind_until_us = end_us
                return self._last_deletion_us(slot)
            records[slot] = self._last_deletion_us(slot)
            self.size_bytes += len(slot) + _RECORD_BYTES
        self._ends_us[slot] = end_us
        self._ends_us.move_to_end(slot)
        return records[slot]

    def slots_in(self, shard: int) -> Collection[bytes]:
        """Return the slots of `shard` that have a record."""
        return self._records.get(shard, ())

    def loading_until_us(self, slot: bytes, now_us: int) -> int:
        """Return until when a loader may store a result in `slot`, or 0."""
        end_us = max(self._ends_us.get(slot, 0), self.blind_until_us)
        return end_us if end_us > now_us else 0

    def note_bulk_deletion(self, deletion: BulkDeletion, now_us: int) -> None:
        """Remember `deletion` for the loaders that the node hears of later."""
        self._deletions_us[deletion] = now_us
        self._deletions_us.move_to_end(deletion)
        if len(self._deletions_us) > DELETIONS_MAX:
            self._forgotten_us = max(self._forgotten_us, self._deletions_us.popitem(last=False)[1])

    def note_deletion(self, slot: bytes, now_us: int) -> None:
        """Do `note_bulk_deletion` for one slot, and tell its known loaders too."""
        if slot in self._ends_us:
            records = self._records[self._configuration.shard_of(slot)]
            records[slot] = max(records[slot], now_us)
        times_us = self._key_deletions_us = self._key_deletions_us or array("q", bytes(8 * _KEY_TIMES))
        at = crc32(slot) % _KEY_TIMES
        times_us[at] = max(times_us[at], now_us)

    def drop_ended(self, now_us: int, count_max: int = 4) -> None:
        """Drop up to `count_max` records whose loaders can no longer store a result."""
        for _ in range(min(count_max, len(self._ends_us))):
            slot, end_us = next(iter(self._ends_us.items()))
            if end_us > now_us:
                return
            del self._ends_us[slot]
            shard = self._configuration.shard_of(slot)
            del self._records[shard][slot]
            if not self._records[shard]:
                del self._records[shard]
            self.size_bytes -= len(slot) + _RECORD_BYTES

    def resume(self, now_us: int) -> None:
        """Assume that the node has missed any loader and any deletion until now, as after a restart."""
        self._forgotten_us = now_us
        self.blind_until_us = now_us + self._configuration.load_memory_us

    def in_epoch(self, configuration: Configuration, now_us: int) -> Loads:
        """Return the table for the next epoch. If the groups change, old and new quorums may share no correct node."""
        before = self._configuration
        if _members_of_shards(configuration) == _members_of_shards(before):
            self._configuration = configuration
            return self
        loads = Loads(configuration, now_us)
        loads.blind_until_us = now_us + max(before.load_memory_us, configuration.load_memory_us)
        return loads

    def _last_deletion_us(self, slot: bytes) -> int:
        namespace, key, _ = slot_parts(slot)
        last_us = self._forgotten_us
        if self._key_deletions_us:
            last_us = max(last_us, self._key_deletions_us[crc32(slot) % _KEY_TIMES])
        for deletion, time_us in reversed(self._deletions_us.items()):
            if time_us <= last_us or deletion.covers(namespace, key, self._configuration):
                return max(last_us, time_us)
        return last_us


def _members_of_shards(configuration: Configuration) -> list[frozenset[bytes]]:
    nodes = configuration.nodes
    keys = {name: frozenset(nodes[at].key for at in group.members) for name, group in configuration.groups.items()}
    return [keys[group.id] for group in configuration.shard_groups]
