"""Reaps entries: removes expired ones and tombstones, once no older entry of their key can return (§7)."""

from typing import cast

from quorumcache.core.model import (
    header_expires_at,
)
from quorumcache.core.node.store.exact.tombstone_batch import BatchedTombstone, tombstone_batches_of
from quorumcache.core.node.store.memory import (
    Pool,
)
from quorumcache.core.node.store.reap_queue import Plan, ReapQueue
from quorumcache.core.node.store.records import StoredEntry
from quorumcache.core.node.store.table import EntryTable, needs_reaping


class Reaper:
    """Plans when entries go, and removes those that are due."""

    def __init__(self, table: EntryTable) -> None:
        self.table = table
        #: A key may be evicted or reaped only if its latest stamp is older than this.
        self.age_us = 2 * table.configuration.max_skew_us
        self.reaped_count = 0
        self._plans = ReapQueue()

    def take_over(self, old: Reaper) -> None:
        """Continue the plans and the count of `old`, whose entries the table has taken."""
        self._plans = old._plans
        self.reaped_count = old.reaped_count

    def schedule(self, slot: bytes, stored: StoredEntry, ends_us: int) -> None:
        """Plan to remove the entry `stored`, which expires or was deleted at `ends_us`.

        The removal comes `age_us` later, when no older entry can still arrive.
        """
        self._plans.add(Plan(ends_us + self.age_us, slot, stored.digest), self.table.current)

    def will_reap(self, header: bytes) -> bool:
        """Return whether an entry has to be removed some day: it is a tombstone, counts as one, or expires."""
        return needs_reaping(header) or self.table.configuration.counts_as_tombstone(header)

    def planned(self) -> set[bytes]:
        """Return the slots whose current entries `reap` will look at."""
        planned = [plan.slot for plan in self._plans if self._is_current(plan)]
        overdue = (pool.overdue for pool in self.table.memory.pools)
        return self.table.tombstone_batches.planned().union(planned, *overdue)

    def give_up(self, slot: bytes) -> None:
        """Treat a leftover like an expired key: plan to reap it, and let a new generation begin meanwhile."""
        if (key := self.table.keys.get(slot)) is not None:
            key.is_given_up = True
        self.schedule(slot, self.table.current[slot], self.table.newest_us(slot))

    def reap(self, now_us: int, count_max: int) -> int:
        """Remove at most `count_max` expired entries and tombstones that are due, and return how many."""
        reaped = looks = 0
        waiting: list[Plan] = []
        if self.table.frozen:
            return 0
        self.table.floors.merge_slots(self.table.caught_up_us)
        self.batch_tombstones(now_us, 2 * count_max)
        self._review_overdue(4 * count_max)
        while reaped < count_max and looks < 4 * count_max and (plan := self._plans.take_due(now_us)):
            due_us = plan.due_us
            slot = plan.slot
            digest = plan.entry_digest
            looks += 1
            if not self._is_current(plan) or self._lives_on(slot, plan.due_us):
                continue
            if self.table.shard(slot).recovering:
                waiting.append(Plan(now_us + self.age_us, slot, digest))
                if len(waiting) >= count_max:
                    break
                continue
            if self.table.types and self.table.newest_us(slot) + self.age_us >= now_us:
                # A field is too young.
                waiting.append(Plan(self.table.newest_us(slot) + self.age_us + 1, slot, digest))
                continue
            if self.table.instances.of(slot):
                if not self.table.instances.may_forget(slot, now_us):
                    waiting.append(Plan(self.table.instances.retry_us(slot, now_us), slot, digest))
                    continue
                self.table.instances.forget(slot, now_us)
            elif not self._has_caught_up(slot, due_us := max(due_us, self._last_us(slot) + self.age_us)):
                self.table.memory.pool_of(slot).overdue[slot] = Plan(due_us, slot, digest)
                continue
            elif slot in self.table.keys:
                self.table.raise_floor_of(slot, self._last_us(slot))
            self.table.drop(slot)
            self.reaped_count += 1
            reaped += 1
        for late in waiting:
            self._plans.add(late, self.table.current)
        return reaped

    def reap_for_room(self, now_us: int, count_max: int) -> int:
        """Do the same as `reap` for a node whose disk is full. It cannot catch up, so it does not wait for that."""
        self.table.instances.isolation.lacks_room(now_us)
        reaped = self.reap(now_us, count_max)
        for pool in self.table.memory.pools:
            while reaped < count_max and self.reap_early(pool, now_us, b""):
                reaped += 1
        return reaped

    def reap_early(self, pool: Pool, now_us: int, keep: bytes) -> bool:
        """Reap one key although the node has not caught up, because a live key would have to go otherwise."""
        while pool.overdue:
            slot, plan = pool.overdue.popitem(last=False)
            if not self._is_current(plan) or self._lives_on(slot, plan.due_us):
                continue
            if slot != keep and self.may_evict(slot, now_us):
                self.table.drop(slot)
                self.reaped_count += 1
                return True
            self._plans.add(plan, self.table.current)
        return False

    def _review_overdue(self, count_max: int) -> None:
        """Look at `count_max` overdue keys of each pool, and plan to reap those that need wait no longer."""
        for pool in self.table.memory.pools:
            for _ in range(min(count_max, pool.unseen_count, len(pool.overdue))):
                pool.unseen_count -= 1
                slot, plan = pool.overdue.popitem(last=False)
                if self._has_caught_up(slot, plan.due_us):
                    self._plans.add(plan, self.table.current)
                else:
                    pool.overdue[slot] = plan

    def batch_tombstones(self, now_us: int, count_max: int) -> None:
        """Put at most `count_max` recent exact tombstones into batches, and plan to remove those that are due."""
        batches = self.table.tombstone_batches
        current = self.table.current
        if self.table.frozen or self.table.departure is not None:
            return
        tombstones = batches.take_waiting(count_max) if batches.waiting else {}
        for batch in tombstone_batches_of(tombstones.items()) if tombstones else ():
            freed = 0
            for index, slot in enumerate(batch.slots):
                freed += self.table.exact_cost(tombstones.pop(slot))
                # The tables take the batch's copy of the slot, so that the node has only one.
                listed = self.table.shard(slot).slots
                listed.remove(slot)
                listed.add(slot)
                del current[slot]
                current[slot] = cast("StoredEntry", BatchedTombstone(batch, index))
            self.table.memory.charge_exact(batch.slots[0], -freed)
            batches.add(batch, now_us)
        for slot, stored in tombstones.items():
            batches.note_deletion(slot, self.table.exact_cost(stored), now_us)
            self.schedule(slot, stored, stored.time_us)
        if not self.table.instances.isolation.keeps_all(now_us, self.table.memory.pools):
            for slot in batches.due(now_us, count_max):
                self.schedule(slot, current[slot], current[slot].time_us)

    def _is_current(self, plan: Plan) -> bool:
        stored = self.table.current.get(slot := plan.slot)
        is_leaving = self.table.departure and slot not in self.table.shard(slot).slots
        return stored is not None and stored.digest == plan.entry_digest and not is_leaving

    def _lives_on(self, slot: bytes, due_us: int) -> bool:
        """Return whether the plan to reap a key at `due_us` is void, because the key is no longer given up."""
        key = self.table.keys.get(slot)
        if key is None or key.is_deleted or key.is_given_up:
            return False
        return not 0 < header_expires_at(key.base.header) <= due_us - self.age_us

    def _has_caught_up(self, slot: bytes, due_us: int) -> bool:
        """Return whether the node has caught up to the end of a key. It may have missed a longer time to live."""
        return due_us - self.age_us <= self.table.shard(slot).caught_up_us

    def _last_us(self, slot: bytes) -> int:
        """Return the key's latest time. For a deleted key with fields, cover the fields that raced with the deletion.

        A peer that missed the deletion may hold these, and needs evidence against them (§8, rule 11).
        """
        key = self.table.keys.get(slot)
        if key is None or not key.is_deleted or not self.table.shard(slot).is_compared:
            return self.table.newest_us(slot)
        return max(self.table.newest_us(slot), key.base.time_us + self.table.promise_age_us)

    def may_evict(self, slot: bytes, now_us: int) -> bool:
        """Return whether the key may be evicted: it is old enough (§7), and its shard is not recovering."""
        return self.table.newest_us(slot) < now_us - self.age_us and not self.table.shard(slot).recovering
