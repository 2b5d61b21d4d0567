"""Notes which keys a lack of room at correct nodes has affected, so that checkers excuse only those."""

from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, nullcontext
from unittest.mock import patch

from quorumcache.core.node.handlers.reports import time_at
from quorumcache.core.node.lifecycle import membership
from quorumcache.core.node.store.exact.instances import Instances
from quorumcache.core.node.store.memory import Pool
from quorumcache.core.node.store.removal.evictor import Evictor
from quorumcache.core.node.store.removal.reaper import Reaper
from quorumcache.core.node.store.slots import Slots
from quorumcache.core.node.upkeep import epoch_state
from sim.base.clock import World
from sim.protocol.world.keys_in_use import noting_wrong_evictions
from sim.protocol.world.nodes import NodeProcess
from sim.protocol.world.reformed import is_honest

_MakeRoom = Callable[[Evictor, bytes, int, int], bool]
#: A shard, and the first bytes of the slots of a namespace. An eviction excuses nothing outside its area.
_Area = tuple[int, bytes]


class Room:
    """The keys that `nodes` have evicted, reaped early or refused. A key with fields is named by its base."""

    def __init__(self, world: World, nodes: list[NodeProcess]) -> None:
        self._world = world
        self._nodes = nodes
        #: Whether no node of the run gets more than half full.
        self.is_ample = False
        #: The keys that a correct node has evicted although they were not cold.
        self.wrongly_evicted: list[bytes] = []
        #: Each breach of the rules for merged data without a quota, by a correct node.
        self.wrongs: list[str] = []
        self._refused_us: dict[bytes, int] = {}
        #: When a node last refused a write while such data took more than the share for new keys.
        self.above_share_us = -1
        #: The highest floor that a node has set to make room, and the keys for which another time holds.
        self._floors_us: dict[_Area, int] = {}
        self._own_us: dict[_Area, dict[bytes, int]] = {}
        #: Shard -> when a node last skipped the wait before it forgets an exact entry or lock.
        self._hurried_us: dict[int, int] = {}

    def was_refused(self, slot: bytes, since_us: int) -> bool:
        """Return whether a node found no room for `slot` at `since_us` or later."""
        return slot in self._refused_us and self._refused_us[slot] >= since_us

    def was_refused_above_share(self, slot: bytes, since_us: int) -> bool:
        """Do the same as `was_refused`, but only while merged data took more than its share of a node."""
        return self.was_refused(slot, since_us) and self.above_share_us >= since_us

    def lost_until_us(self, slot: bytes) -> int:
        """Return the time up to which a full node has dropped or shut out plain entries of `slot`, or -1."""
        area = self._area_of(slot)
        return self._own_us.get(area, {}).get(slot, self._floors_us.get(area, -1))

    def affects_exact(self, slot: bytes, since_us: int) -> bool:
        """Return whether, since `since_us`, a full node has refused `slot`, or may have raised its floor over it."""
        shard = self._shard_of(slot)
        return self.was_refused(slot, since_us) or (shard in self._hurried_us and self._hurried_us[shard] >= since_us)

    @contextmanager
    def watched(self) -> Iterator[None]:
        """Watch the core until the block ends. No message shows these events."""
        give_up = Reaper.give_up
        has_caught_up = Instances.has_caught_up
        free_memory = Evictor.make_room
        make_share = Evictor.make_share
        note_eviction = Evictor.note_eviction
        carry = vars(membership)["carry"]
        make_fit = epoch_state._make_fit

        def choosing(evictor: Evictor, slot: bytes, cost: int, now_us: int) -> bool:
            slots = _store_of(evictor)
            wrong = [] if any(each is slots for each in self._of_liars()) else self.wrongly_evicted
            with noting_wrong_evictions(wrong, slots, slot, cost, now_us):
                return free_memory(evictor, slot, cost, now_us)

        def watching(make_room: _MakeRoom) -> _MakeRoom:
            def making_room(evictor: Evictor, slot: bytes, cost: int, now_us: int) -> bool:
                slots = _store_of(evictor)
                if slots.frozen or any(each is slots for each in self._of_liars()):
                    return make_room(evictor, slot, cost, now_us)
                # A full quota must not harm other namespaces, so it excuses nothing in the rest of the shard.
                has_quota = 0 < slots.memory.pool_of(slot).bytes_max < slots.memory.bytes_max
                with nullcontext() if has_quota else self.noting_drops(slots):
                    if not (has_room := make_room(evictor, slot, cost, now_us)):
                        self._refuse(slots, slot)
                return has_room

            return making_room

        def making_share(evictor: Evictor, slot: bytes, cost: int, size: int, share: int, now_us: int) -> bool:
            slots = _store_of(evictor)
            if slots.frozen or any(each is slots for each in self._of_liars()):
                return make_share(evictor, slot, cost, size, share, now_us)
            with self.noting_drops(slots):
                has_room = make_share(evictor, slot, cost, size, share, now_us)
            if not has_room and _is_above_share(slots, cost, size):
                self._refuse(slots, slot)
                self.above_share_us = self._world.now_us
            elif not has_room:
                self.wrongs.append(f"a node refused {slot[-8:]!r}, although merged data is within its share")
            return has_room

        def noting_eviction(evictor: Evictor, pool: Pool, now_us: int) -> None:
            if pool.is_merged and not pool.bytes_max and all(x.evictor is not evictor for x in self._of_liars()):
                self.wrongs.append("a node evicted merged data without a quota")
            note_eviction(evictor, pool, now_us)

        def making_fit(slots: Slots, now_us: int) -> None:
            is_overfull = slots.memory.bytes_used > slots.memory.bytes_max
            with self.noting_drops(slots) if is_overfull else nullcontext():
                make_fit(slots, now_us)

        def carrying(old: Slots, new: Slots, key: bytes, *rest: object) -> object:
            is_liar = any(node.is_byzantine and node.key.public == key for node in self._nodes)
            with nullcontext() if is_liar else patch.object(epoch_state, "_make_fit", making_fit):
                return carry(old, new, key, *rest)

        def giving_up(reaper: Reaper, slot: bytes) -> None:
            slots = _store_of(reaper)
            time_us = time_at(slots, slot)
            if slots.memory.pool_of(slot).evicted_us > time_us and all(x is not slots for x in self._of_liars()):
                self._lose(slot, time_us)  # §8, rule 11: this is an eviction too.
            give_up(reaper, slot)

        def catching_up(instances: Instances, slot: bytes, now_us: int) -> bool:
            result = has_caught_up(instances, slot, now_us)
            if instances.is_short_of_room(now_us) and all(x.instances is not instances for x in self._of_liars()):
                self._hurried_us[self._shard_of(slot)] = self._world.now_us
            return result

        with (
            patch.multiple(Evictor, make_room=watching(choosing), make_stored_room=watching(Evictor.make_stored_room)),
            patch.multiple(Evictor, make_share=making_share, note_eviction=noting_eviction),
            patch.object(membership, "carry", carrying),
            patch.object(Reaper, "give_up", giving_up),
            patch.object(Instances, "has_caught_up", catching_up),
        ):
            yield

    @contextmanager
    def noting_drops(self, slots: Slots) -> Iterator[None]:
        """Blame a lack of room for the keys that `slots` drops within the block."""
        before = [(shard, set(shard.slots), shard.recovering) for shard in slots.shards]
        yield
        for shard, held, was_recovering in before:
            prefixes = {self._area_of(slot)[1] for slot in held.difference(shard.slots)}
            has_one_floor = bool(prefixes) and not shard.is_compared  # The run has no anti-entropy.
            if has_one_floor or shard.recovering != was_recovering:
                prefixes = {bytes([len(x.name)]) + x.name.encode() for x in slots.configuration.namespaces}
            for prefix in prefixes:
                floor_us = max(shard.plain_floor_us, shard.namespace_floor_of(prefix))
                self._note_floor((shard.number, prefix), floor_us, [x for x in shard.slots if x.startswith(prefix)])

    def _note_floor(self, area: _Area, floor_us: int, kept: Collection[bytes]) -> None:
        """Note a floor that a node has set to make room. It does no harm to the keys that the node has `kept`."""
        unharmed_us = {slot: self.lost_until_us(slot) for slot in kept}
        raised_us = {slot: max(time_us, floor_us) for slot, time_us in self._own_us.get(area, {}).items()}
        self._own_us[area] = raised_us | unharmed_us
        self._floors_us[area] = max(floor_us, self._floors_us.get(area, -1))

    def _refuse(self, slots: Slots, slot: bytes) -> None:
        self._refused_us[slot] = self._world.now_us
        if 4 * slots.memory.kept.bytes_used > 3 * slots.memory.bytes_max:
            self.above_share_us = self._world.now_us
        if slot not in slots.current or slots.shard(slot).recovering:
            self._lose(slot, slots.floor_of(slot))

    def _lose(self, slot: bytes, time_us: int) -> None:
        self._own_us.setdefault(self._area_of(slot), {})[slot] = max(time_us, self.lost_until_us(slot))

    def _of_liars(self) -> Iterator[Slots]:
        return (node.node.slots for node in self._nodes if not is_honest(node))

    def _area_of(self, slot: bytes) -> _Area:
        return self._shard_of(slot), slot[: 1 + slot[0]]

    def _shard_of(self, slot: bytes) -> int:
        return self._nodes[0].configuration.shard_of(slot)


def _is_above_share(slots: Slots, cost: int, size: int) -> bool:
    """Return whether merged data without a quota would exceed 3/4 of a node, or 15/16 together with exact keys."""
    memory = slots.memory
    uses = [(memory.kept.bytes_used + cost, memory.exact_bytes, memory.bytes_max)]
    if (values := slots.values) is not None:
        uses.append((values.merged_bytes + size, values.exact_bytes, values.stored_bytes_max))
    return any(4 * kept > 3 * most or 16 * (kept + exact) > 15 * most for kept, exact, most in uses)


def _store_of(part: Evictor | Reaper) -> Slots:
    assert isinstance(part.table, Slots)
    return part.table
