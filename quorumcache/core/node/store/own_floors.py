"""Gives a slot its own floor if an epoch drops its entry or lock, until the node has caught up (§7, rule 8).

`Shard.gone` has these floors. If the shard's floors rose at once, they could pass other keys that the node has missed.
"""

from __future__ import annotations

from quorumcache.core.model import TIME_US_MAX
from quorumcache.core.node.store.held import Shard
from quorumcache.core.node.store.instances import Instances
from quorumcache.core.node.store.promises import Promises


class OwnFloors:
    """Raises the floors of shards over those of their slots, as soon as that is safe."""

    def __init__(self, slots: Promises, instances: Instances | None) -> None:
        self._slots = slots
        self._instances = instances
        #: Shard -> the highest own floor of its plain slots, and that of its exact slots.
        self._highest_us: dict[int, list[int]] = {}

    def add(self, slot: bytes, time_us: int) -> None:
        """Let `slot` take no entry up to `time_us` while it is empty. Call `follow` in the next epoch's slots."""
        slots = self._slots
        shard, is_exact = slots.shard(slot), slots.configuration.is_exact(slot)
        is_compared = shard.caught_up_us < TIME_US_MAX  # A node that is starting has not set that time yet.
        is_recovering = shard.recovering or (self._instances is not None and shard.number in self._instances.joining)
        is_covered = time_us <= (shard.exact_floor_us if is_exact else shard.plain_floor_us)
        if is_recovering or is_covered or (is_compared and self._has_caught_up(shard, time_us, is_exact=is_exact)):
            self._raise(shard, time_us, is_exact=is_exact)
            return
        shard.gone[slot] = max(time_us, shard.gone.get(slot, 0))
        slots.raise_floor(shard, time_us, plain=False)
        if slots.journal is not None:
            slots.journal.shards[shard.number] = shard

    def follow(self, shard: Shard) -> None:
        """Take note of the own floors in a shard that comes from storage, or from the previous epoch."""
        for slot, time_us in self.above_floors(shard).items():
            highest_us = self._highest_us.setdefault(shard.number, [0, 0])
            is_exact = self._slots.configuration.is_exact(slot)
            highest_us[is_exact] = max(highest_us[is_exact], time_us)

    def above_floors(self, shard: Shard) -> dict[bytes, int]:
        """Return the own floors that the floors of `shard` do not cover."""
        floors_us, is_exact = (shard.plain_floor_us, shard.exact_floor_us), self._slots.configuration.is_exact
        return {slot: time_us for slot, time_us in shard.gone.items() if time_us > floors_us[is_exact(slot)]}

    def reported(self, shard: Shard, *, is_exact: bool) -> dict[bytes, int]:
        """Return the own floors of the plain or of the exact namespaces and slots of `shard`.

        Only the last page of a report needs them, because the floor of a slot never falls.
        """
        own, prefixes = {**shard.namespace_floors, **shard.gone}, self._slots.configuration.exact_prefixes
        return {name: time_us for name, time_us in own.items() if (name[: 1 + name[0]] in prefixes) == is_exact}

    def tick(self) -> None:
        """Raise the floors that need wait no longer, and forget the own floors that they cover."""
        journal = self._slots.journal
        for number, (plain_us, exact_us) in list(self._highest_us.items()):
            shard = self._slots.shards[number]
            for is_exact, time_us in ((False, plain_us), (True, exact_us)):
                if self._has_caught_up(shard, time_us, is_exact=is_exact):
                    self._raise(shard, time_us, is_exact=is_exact)
            is_stored = journal is None or number not in journal.floors  # A failed write lowers the floors again.
            if is_stored and plain_us <= shard.plain_floor_us and exact_us <= shard.exact_floor_us:
                shard.gone.clear()
                del self._highest_us[number]

    def _has_caught_up(self, shard: Shard, time_us: int, *, is_exact: bool) -> bool:
        instances = self._instances
        if is_exact and instances is not None and instances.isolation.has_peers:
            return time_us <= instances.agreed_us(shard)
        return time_us <= shard.caught_up_us

    def _raise(self, shard: Shard, time_us: int, *, is_exact: bool) -> None:
        (self._slots.raise_exact_floor if is_exact else self._slots.raise_floor)(shard, time_us)
