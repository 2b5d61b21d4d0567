"""Owns the times up to which a node refuses stamps, because it may have forgotten something (§7).

| time | up to this time, the node refuses |
|---|---|
| `Shard.floor_us` | promises and votes. No other floor of the shard is higher |
| `Shard.plain_floor_us`, `Shard.exact_floor_us` | entries in empty plain slots, and in empty exact slots |
| `Shard.namespace_floors`, `Shard.slot_floors` | the same in one namespace, or in one slot |
| `register_barrier_us`, `key_barrier_us` | promises that it may have given before its start |

The floors of namespaces and slots are *own floors*. A shard's floor could pass other keys that the node has missed.
So it takes over an own floor only when `Shard.caught_up_us` has passed that. `Shard.stranded` has the keys for which
the floors prove nothing. The floor of a plain namespace holds only for the keys that `Shard.evicted` names.

Any module may read these times, and only this one changes them. storage/shard_rows.py encodes them.
"""

from collections.abc import Callable
from typing import Final, Protocol

from quorumcache.core.config import Configuration
from quorumcache.core.node.store.journal import Journal
from quorumcache.core.node.store.records import Shard

#: The most stranded keys of one shard.
STRANDED_MAX: Final = 256


class FloorTables(Protocol):
    """The parts of `Slots` that floors need."""

    configuration: Configuration
    shards: list[Shard]
    journal: Journal | None


class NodeFloors:
    """The floors of one node in one epoch. Only `undo` lowers one."""

    def __init__(self, tables: FloorTables) -> None:
        self._tables = tables
        #: No shard's floor is above this time. Most stamps are above it, so their shard need not be looked up.
        self.max_us = max(shard.floor_us for shard in tables.shards)
        #: The stored horizon: no promise that storage has left out is later.
        self.horizon_us = 0
        #: The horizon at the node's start. Registers get no promise at or below this time.
        self.register_barrier_us = 0
        #: The same for keys with fields. It stands in for the barriers of single keys, which are not stored.
        self.key_barrier_us = 0
        #: Shard -> the highest floor of its plain slots, and that of its exact slots.
        self._unmerged_us: dict[int, list[int]] = {}

    # --- raising floors ---

    def raise_promises(self, shard: Shard, time_us: int) -> None:
        """Let `shard` refuse promises and votes up to `time_us`. Each of the next five methods does that too."""
        if time_us > shard.floor_us:
            self._note(shard)
            shard.floor_us, self.max_us = time_us, max(time_us, self.max_us)

    def raise_plain(self, shard: Shard, time_us: int) -> None:
        """Let the empty plain slots of `shard` refuse entries up to `time_us`."""
        if time_us > shard.plain_floor_us:
            self._note(shard)
            shard.plain_floor_us = time_us
            self.raise_promises(shard, time_us)

    def raise_exact(self, shard: Shard, time_us: int) -> None:
        """Let the empty exact slots of `shard` refuse entries up to `time_us`."""
        if time_us > shard.exact_floor_us:
            self._note(shard)
            shard.exact_floor_us = time_us
            self.raise_promises(shard, time_us)

    def raise_namespace(self, shard: Shard, slot: bytes, time_us: int) -> None:
        """Let the empty slots of `shard` in the namespace of `slot` refuse entries up to `time_us`."""
        if not self._tables.configuration.is_exact(slot):
            shard.evicted.cover(time_us)
        self._raise_namespace(shard, slot, time_us)

    def raise_key(self, shard: Shard, slot: bytes, time_us: int) -> None:
        """Do the same as `raise_namespace` for one plain key. A restart extends this floor to the key's namespace."""
        self.note_forgotten(shard, slot, time_us)
        self._raise_namespace(shard, slot, time_us)

    def note_late_entry(self, shard: Shard, now_us: int) -> None:
        """Note that the shard stores a plain entry which is older than op_time (§3b, leftovers)."""
        shard.late_entry_us = now_us

    def note_forgotten(self, shard: Shard, slot: bytes, time_us: int) -> None:
        """Note which plain key a floor stands for, so that only the loaders of that key give way (§3b)."""
        shard.evicted.add(slot, time_us, len(shard.slots))

    def _raise_namespace(self, shard: Shard, slot: bytes, time_us: int) -> None:
        if time_us > shard.namespace_floor_of(slot):
            self._note(shard)
            shard.namespace_floors = {**shard.namespace_floors, slot[: 1 + slot[0]]: time_us}
            self.raise_promises(shard, time_us)

    def raise_slot(self, shard: Shard, slot: bytes, time_us: int) -> None:
        """Let `slot` refuse entries up to `time_us` while it is empty, even those of a recovery.

        Only a start or a change of epoch may call this, because `undo` does not take it back.
        """
        shard.slot_floors[slot] = max(time_us, shard.slot_floors.get(slot, 0))
        self.raise_promises(shard, time_us)
        if (journal := self._tables.journal) is not None:
            journal.shards[shard.number] = shard

    def _note(self, shard: Shard) -> None:
        if (journal := self._tables.journal) is not None:
            journal.shards[shard.number] = shard
            floors = shard.floor_us, shard.plain_floor_us, shard.exact_floor_us, shard.namespace_floors
            journal.floors.setdefault(shard.number, floors)

    # --- catching up ---

    def begin_comparing(self, shard: Shard) -> None:
        """Let `shard` wait for `catch_up`, because anti-entropy compares it with peers."""
        if not shard.is_compared:
            shard.caught_up_us = 0

    def catch_up(self, shard: Shard, time_us: int) -> None:
        """Note that the node has all complete writes of `shard` up to `time_us`."""
        shard.caught_up_us = max(shard.caught_up_us, time_us)

    def merge_namespaces(self, shard: Shard, plain_us: int, exact_us: int) -> None:
        """Raise the plain and the exact floor towards those of namespaces, but at most to these times."""
        above = {}
        for prefix, time_us in shard.namespace_floors.items():
            is_exact = prefix in self._tables.configuration.exact_prefixes
            reached_us = min(time_us, exact_us if is_exact else plain_us)
            (self.raise_exact if is_exact else self.raise_plain)(shard, reached_us)
            if reached_us < time_us:
                above[prefix] = time_us
        if above != shard.namespace_floors:
            self._note(shard)
            shard.namespace_floors = above

    def merge_slots(self, caught_up_us: Callable[[Shard, bool], int]) -> None:
        """Replace the floors of slots with those of their shards, if `Slots.caught_up_us` has passed them."""
        journal = self._tables.journal
        for number, (plain_us, exact_us) in list(self._unmerged_us.items()):
            shard = self._tables.shards[number]
            if plain_us <= caught_up_us(shard, False):
                self.raise_plain(shard, plain_us)
            if exact_us <= caught_up_us(shard, True):
                self.raise_exact(shard, exact_us)
            is_stored = journal is None or number not in journal.floors  # A failed write lowers the floors again.
            is_covered = plain_us <= shard.plain_floor_us and exact_us <= shard.exact_floor_us
            if is_stored and is_covered:
                shard.slot_floors.clear()
                del self._unmerged_us[number]

    def recovered(self, shard: Shard) -> None:
        """Forget the floors of slots that only the recovery of `shard` needed."""
        shard.slot_floors = self.uncovered(shard)

    def uncovered(self, shard: Shard) -> dict[bytes, int]:
        """Return the floors of slots that the floors of `shard` do not cover."""
        floors_us = (shard.plain_floor_us, shard.exact_floor_us)
        is_exact = self._tables.configuration.is_exact
        return {slot: time_us for slot, time_us in shard.slot_floors.items() if time_us > floors_us[is_exact(slot)]}

    def reported(self, shard: Shard, *, is_exact: bool) -> dict[bytes, int]:
        """Return the own floors of the plain or of the exact namespaces and slots of `shard`.

        Only the last page of a report needs them, because the floor of a slot never falls.
        """
        own = {**shard.namespace_floors, **shard.slot_floors}
        prefixes = self._tables.configuration.exact_prefixes
        return {name: time_us for name, time_us in own.items() if (name[: 1 + name[0]] in prefixes) == is_exact}

    def strand(self, shard: Shard, slot: bytes, time_us: int) -> bool:
        """Note that peers hold the key up to `time_us`, and that the node cannot take it. Return False without room."""
        if slot not in shard.stranded and len(shard.stranded) >= STRANDED_MAX:
            return False
        if time_us > shard.stranded.get(slot, 0):
            # Storage writes this together with the shard's next floor or state. Only then does it matter.
            shard.stranded = {**shard.stranded, slot: time_us}
        return True

    def unstrand(self, shard: Shard, slot: bytes) -> None:
        """Undo `strand`."""
        shard.stranded = {each: time_us for each, time_us in shard.stranded.items() if each != slot}

    # --- storage, starts and epochs ---

    def follow(self, shard: Shard) -> None:
        """Take note of a shard that comes from storage, or from the previous epoch."""
        self.max_us = max(self.max_us, shard.floor_us)
        for slot, time_us in self.uncovered(shard).items():
            highest_us = self._unmerged_us.setdefault(shard.number, [0, 0])
            is_exact = self._tables.configuration.is_exact(slot)
            highest_us[is_exact] = max(highest_us[is_exact], time_us)

    def horizon_stored(self, time_us: int) -> None:
        """Note the horizon that storage has written or read."""
        self.horizon_us = time_us

    def resume(self, now_us: int) -> None:
        """Set the barriers after a start with stored state."""
        self.register_barrier_us = self.horizon_us
        self.key_barrier_us = self._tables.configuration.first_floor_us(now_us)
        for shard in self._tables.shards:  # Storage keeps no notes of single keys.
            shard.evicted.cover(min(shard.plain_floor_us, now_us))
            for slot, time_us in shard.slot_floors.items():
                self.note_forgotten(shard, slot, time_us)
            shard.late_entry_us = now_us

    def take_over(self, old: NodeFloors) -> None:
        """Continue with the horizon and the barriers of the previous epoch."""
        self.horizon_us = old.horizon_us
        self.register_barrier_us = old.register_barrier_us
        self.key_barrier_us = old.key_barrier_us

    def undo(self, journal: Journal) -> None:
        """Lower the floors that storage could not write. No peer has heard of them, and a restart would forget them."""
        for number, floors in journal.floors.items():
            shard = self._tables.shards[number]
            # A key that is put back has lost its barrier, which the raised floor covers.
            self.key_barrier_us = max(self.key_barrier_us, shard.floor_us)
            shard.floor_us, shard.plain_floor_us, shard.exact_floor_us, shard.namespace_floors = floors
