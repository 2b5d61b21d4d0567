"""Holds a node's votes and locks of compare-and-set, and forgets old ones (§17).

Each slot with a recent vote or a lock has one `Instance`. The rules are in node/exact.py.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Container, Iterable
from typing import Final

from quorumcache.core.messages import Locked
from quorumcache.core.model import DELETE, Header, header_stamp, stamp_time
from quorumcache.core.node.store.comparisons import Comparisons
from quorumcache.core.node.store.held import Instance, Shard
from quorumcache.core.node.store.isolation import Isolation
from quorumcache.core.node.store.memory import BALLOTS
from quorumcache.core.node.store.promises import Promises
from quorumcache.core.proofs.ballots import PROOF_BYTES_MAX
from quorumcache.core.turns import Turns

#: The memory cost of an instance without its lock, of a lock, and of each vote in a lock. Each signature counts as the
#: longest proof.
_INSTANCE_BYTES: Final = 900
_LOCK_BYTES: Final = 540 + PROOF_BYTES_MAX
_VOTE_BYTES: Final = 180 + PROOF_BYTES_MAX
#: The most split slots that a node remembers, and so the most that one accepted loss drops there.
SPLIT_SLOTS_MAX: Final = 4096


NONE: Final = Instance()
#: The instances of the shards that a node leaves, by slot, and the numbers of all shards that it was unsure about.
Left = tuple[list[tuple[bytes, Instance]], set[int]]


class Instances:
    """All instances of one node, and the places where it neither votes nor grants:

    - `silent`: shards that it joined, or in which it started without stored state.
    - `joining`: the silent shards that it joined and has not recovered yet.
    - `doubtful`: single slots that stayed unclear when their shard recovered.
    - `loss_accepted`: shards whose next recovery may take old entries, because administrators accepted a loss.

    After a start with stored state, a shard that had doubtful slots is silent as a whole.
    """

    def __init__(self, slots: Promises, prefixes: frozenset[bytes], *, silent: bool) -> None:
        configuration = slots.configuration
        self._slots = slots
        self.prefixes = prefixes
        #: A ballot can get votes for `life_us`. After that, a lock or entry of it is kept for at least `gap_us`.
        self.life_us = configuration.op_time_us
        self.gap_us = 2 * configuration.op_time_us + 4 * configuration.max_skew_us
        self.silent: set[int] = set(range(configuration.shards)) if silent else set()
        self.joining: set[int] = set()
        self.doubtful: set[bytes] = set()
        self.loss_accepted: set[int] = set()
        #: For doubtful slots: the time up to which headers are obsolete, and the time up to which more than f peers
        #: refuse them. Recovery ignores obsolete headers, and after an accepted loss refused ones too.
        self.ruled_out: dict[bytes, tuple[int, int]] = {}
        #: Slot -> the digest of an entry that more than f peers have refused, but too few to make it obsolete.
        self.split: dict[bytes, bytes] = {}
        #: The part of `split` whose loss administrators have accepted.
        self.given_up: dict[bytes, bytes] = {}
        #: Empty slots that the node is asking its peers about. Any commit removes its slot (upkeep/disputes.py).
        self.untouched: set[bytes] = set()
        self.comparisons = Comparisons(configuration.shards)
        self.isolation = Isolation(configuration.op_time_us, self.gap_us + self.life_us)
        # In the order of their last change, the oldest first.
        self._table: OrderedDict[bytes, Instance] = OrderedDict()
        #: Slots whose locked entry has arrived and found no room -> until when the node waits for it to come again.
        self._awaited_until_us: dict[bytes, int] = {}
        #: Such slots whose entry is a tombstone or expires -> the header's time, and when the node could forget it.
        self._endings_us: dict[bytes, tuple[int, int]] = {}
        self.forgotten_count = 0
        self.turns = Turns(configuration.op_time_us, configuration.max_skew_us)

    def __len__(self) -> int:
        return len(self._table)

    def of(self, slot: bytes) -> bool:
        """Return whether `slot` belongs to an exact namespace."""
        return slot[: 1 + slot[0]] in self.prefixes

    def get(self, slot: bytes) -> Instance:
        """Return the instance of `slot`, or `NONE`."""
        return self._table.get(slot, NONE)

    def is_silent(self, slot: bytes) -> bool:
        """Return whether the node may have forgotten a vote or lock in `slot`."""
        return slot in self.doubtful or (bool(self.silent) and self._slots.shard(slot).number in self.silent)

    def is_unsure(self, number: int) -> bool:
        """Return whether the node is silent in any slot of the shard."""
        shard_of = self._slots.configuration.shard_of
        return number in self.silent or any(shard_of(slot) == number for slot in self.doubtful)

    @property
    def unsure(self) -> set[int]:
        """The numbers of all shards for which `is_unsure` is true."""
        return self.silent.union(map(self._slots.configuration.shard_of, self.doubtful))

    def join(self, numbers: Iterable[int]) -> None:
        """Mark these shards as joined. The node does not know their votes and locks yet."""
        self.joining.update(numbers)
        self.silent.update(self.joining)

    def note_split(self, slot: bytes, digest: bytes) -> None:
        """Note that more than f peers refuse the entry of `slot`. The oldest note makes room if necessary."""
        self.split.pop(slot, None)
        self.split[slot] = digest
        if len(self.split) > SPLIT_SLOTS_MAX:
            del self.split[next(iter(self.split))]

    def accept_loss(self) -> None:
        """Accept a loss in the split slots, and in the shards that the node is unsure about but is not joining."""
        self.loss_accepted = self.unsure - self.joining
        self.given_up = self.split.copy()

    def recovered(self, shard: Shard, doubtful: list[bytes]) -> None:
        """End the silence in `shard`, except in the `doubtful` slots."""
        shard_of = self._slots.configuration.shard_of
        self.doubtful = {slot for slot in self.doubtful if shard_of(slot) != shard.number}.union(doubtful)
        self.ruled_out = {slot: times for slot, times in self.ruled_out.items() if slot in self.doubtful}
        self.silent.discard(shard.number)
        self.joining.discard(shard.number)
        self.loss_accepted.discard(shard.number)
        if self._slots.journal is not None:
            self._slots.journal.shards[shard.number] = shard

    def has_room(self, slot: bytes, lock: Locked | None = None) -> bool:
        """Return whether the slot's instance, with `lock`, fits into the memory for promises."""
        before = self._table.get(slot)
        cost = _INSTANCE_BYTES + 2 * len(slot) if before is None else 0
        if lock is not None:
            cost += _lock_cost(lock) - (0 if before is None or before.locked is None else _lock_cost(before.locked))
        return cost <= 0 or self._slots.memory.fits_promise(BALLOTS, cost)

    def await_room(self, header: Header, ballot: bytes, now_us: int) -> None:
        """Note that the entry of `header` found no room. If it is locked, keep the lock, so that it can come again.

        Peers may have stored the entry. Without the lock the floor would keep it out, and the slot could stay blocked.
        """
        locked, kept_us = self.get(header.slot).locked, self.gap_us + self.life_us
        if locked is None or locked.header != header.raw:
            return
        self._awaited_until_us[header.slot] = now_us + kept_us
        if end_us := header.time_us if header.kind == DELETE else header.expires_at_us:
            due_us = max(stamp_time(ballot) + kept_us, end_us + 2 * self._slots.configuration.max_skew_us)
            self._endings_us[header.slot] = header.time_us, due_us

    def ended_us(self, slot: bytes, now_us: int) -> int:
        """Return the time up to which headers of `slot` are over, because of an entry that found no room. Else 0.

        The node could store that tombstone or expired entry at present, and forget it at once.
        """
        time_us, due_us = self._endings_us.get(slot, (0, now_us))
        return time_us - 1 if due_us < now_us else 0

    def table_is_full(self, now_us: int) -> None:
        """Note that a vote or lock found no memory. Old locks then go, because deletions need that memory too."""
        self.isolation.lacks_room_for_locks(now_us)
        self._awaited_until_us.clear()

    def put(self, slot: bytes, instance: Instance) -> None:
        """Set the slot's instance, and note that in the journal. `NONE` removes it."""
        if self._slots.journal is not None:
            self._slots.journal.instances.setdefault(slot, self._table.get(slot))
        self.put_back(slot, None if instance is NONE else instance)

    def leave(self, stays: Container[int]) -> Left:
        """Drop the state of all shards except those in `stays`.

        Return the dropped instances, and the numbers of all shards that were silent or had doubtful slots.
        """
        shard_of = self._slots.configuration.shard_of
        unsure = self.unsure
        gone = [(slot, instance) for slot, instance in self._table.items() if shard_of(slot) not in stays]
        for slot, _ in gone:
            self.put(slot, NONE)
        self.silent = {number for number in self.silent if number in stays}
        self.joining = {number for number in self.joining if number in stays}
        self.doubtful = {slot for slot in self.doubtful if shard_of(slot) in stays}
        return gone, unsure

    def take_over(self, other: Instances) -> None:
        """Take the state of `other`, which is given up. The caller makes sure that its memory is counted."""
        self._table, self.silent, self.doubtful = other._table, other.silent, other.doubtful
        self.joining, self.ruled_out, self._awaited_until_us = other.joining, other.ruled_out, other._awaited_until_us
        self._endings_us, self.split = other._endings_us, other.split
        self.isolation.take_over(other.isolation)
        self.forgotten_count = other.forgotten_count

    def put_back(self, slot: bytes, instance: Instance | None) -> None:
        """Set or remove the slot's instance without a note in the journal."""
        before = self._table.pop(slot, None)
        if change := _cost(slot, instance) - _cost(slot, before):
            self._slots.memory.charge_promises(BALLOTS, change)
        if (self._awaited_until_us or self._endings_us) and (instance is None or instance.locked is None):
            self._awaited_until_us.pop(slot, None)
            self._endings_us.pop(slot, None)
        if instance is not None:
            self._table[slot] = instance
        elif self._slots.allowances is not None:
            self._slots.allowances.vote_ended(slot)

    def stored(self, slot: bytes, stamp: bytes, ballot: bytes) -> None:
        """Update the instance after an entry with `stamp`, certified in `ballot`, became current.

        Lower ballots are refused from here on. A lock stays only if both its ballot and its header are later.
        """
        if self._slots.allowances is not None:
            self._slots.allowances.vote_ended(slot)
        self.turns.ended(slot, ballot)
        before = self._table.get(slot)
        if before is None:
            return  # Ballots up to this one are refused anyway, because of the entry or because they are too old.
        locked = before.locked
        if locked is not None and (locked.ballot <= ballot or header_stamp(locked.header) <= stamp):
            locked = None
        promised = max(before.promised, ballot)
        if locked is None and promised == stamp:
            self.put(slot, NONE)  # Only later headers may replace the entry, and no ballot is below its header's stamp.
        else:
            self.put(slot, Instance(promised, before.voted if promised == before.promised else b"", locked))

    def due_us(self, slot: bytes) -> int:
        """Return when the node may forget everything about `slot`.

        That is `gap_us + life_us` after the ballot of its lock or entry, and `life_us` after its last vote.
        """
        instance, held = self.get(slot), self._slots.current.get(slot)
        firm = max(instance.lock_ballot, b"" if held is None else held.ballot)
        due_us = stamp_time(firm) + self.gap_us + self.life_us if firm else 0
        return max(due_us, stamp_time(instance.promised) + self.life_us if instance.promised else 0)

    def may_forget(self, slot: bytes, now_us: int) -> bool:
        """Return whether the slot's latest ballot is old enough to forget the slot, and the node is not catching up."""
        due_us = max(self.due_us(slot), self._awaited_until_us.get(slot, 0))
        return due_us < now_us and not self.isolation.keeps_all(now_us, is_locked=self.get(slot).locked is not None)

    def retry_us(self, slot: bytes, now_us: int) -> int:
        """Return when to call `may_forget` again, after it returned False."""
        due_us = self.due_us(slot)
        return due_us + 1 if due_us >= now_us else now_us + self.life_us

    def forget(self, slot: bytes, now_us: int) -> None:
        """Remove the slot's instance, and raise the shard's floor above its ballots. Drop the entry afterwards."""
        shard, held = self._slots.shard(slot), self._slots.current.get(slot)
        if held is not None:
            self.comparisons.forgotten(shard.number, slot, held.time_us)
        self.put(slot, NONE)
        self.forgotten_count += 1
        self._slots.raise_floor(shard, now_us - self.life_us, plain=False)

    def tick(self, now_us: int, count_max: int) -> None:
        """Forget old instances, the oldest first. Examine at most `count_max`."""
        table, current = self._table, self._slots.current
        if self._slots.frozen:
            return
        for _ in range(min(count_max, len(table))):
            slot, instance = next(iter(table.items()))
            if stamp_time(instance.promised) + self.life_us >= now_us:
                break  # The remaining instances changed later, so their ballots are probably too young as well.
            if instance.locked is None:
                self.put(slot, NONE)  # Ballots up to this one are too old to be voted for.
            elif slot not in current and self.may_forget(slot, now_us):
                self.forget(slot, now_us)
            else:
                table.move_to_end(slot)  # The lock is too young, or its slot still has an entry.

    def locked_in(self, shard: Shard) -> list[bytes]:
        """Return the shard's slots that have a lock."""
        shard_of = self._slots.configuration.shard_of
        return [s for s, i in self._table.items() if i.locked is not None and shard_of(s) == shard.number]

    def items(self) -> list[tuple[bytes, Instance]]:
        """Return all instances with their slots."""
        return list(self._table.items())


def _lock_cost(locked: Locked) -> int:
    return _LOCK_BYTES + len(locked.header) + len(locked.salted) + len(locked.votes) * _VOTE_BYTES


def _cost(slot: bytes, instance: Instance | None) -> int:
    if instance is None:
        return 0
    cost = _INSTANCE_BYTES + 2 * len(slot)
    return cost if instance.locked is None else cost + _lock_cost(instance.locked)
