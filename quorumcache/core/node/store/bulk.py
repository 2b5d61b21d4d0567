"""The fast path that records all promises, or stores all entries, of an ordinary batch at once (§3).

The result has to be the same as with one call of `Slots` for each. tests/core/node/store/test_bulk.py compares the two.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from quorumcache.core.model import DELETE, header_expires_at
from quorumcache.core.node.store.eviction import USES_MAX
from quorumcache.core.node.store.held import Held, Promise
from quorumcache.core.node.store.memory import batch_cost
from quorumcache.core.node.store.slots import Slots


def promise_all(slots: Slots, promises: Sequence[Promise]) -> None:
    """Do the same as `slots.add_promise` for each of `promises`. The caller has checked the bounds.

    The promises belong to one batch, and to plain slots without open promises.
    """
    if not promises:
        return
    if slots.allowances is not None:
        for promise in promises:
            slots.add_promise(promise)
        return
    leaves = slots.memory.promised(promises[0].leaves, [promise.header.raw for promise in promises])
    open_, table, journal = slots.open, slots.promises, slots.journal
    for promise in promises:
        slot = promise.header.slot
        promise.leaves = leaves
        open_[slot] = [promise]
        table[promise] = None
        if journal is not None:
            journal.promises.setdefault(slot, ())


def may_store_all(slots: Slots) -> bool:
    """Return whether `store_all` may be used. It cannot count limits of writers, or quotas."""
    return not slots.frozen and slots.allowances is None and not slots.memory.has_quotas


def store_all(slots: Slots, entries: Mapping[bytes, tuple[Held, Promise]]) -> bool:
    """Do the same as `slots.store` and `slots.settle_promises` for each entry. Ask `may_store_all` first.

    The entries belong to one batch and to plain slots. Each is newer than its slot's current entry, and has the slot's
    only open promise. Return False, and change nothing, if the node might have to evict.
    """
    memory = slots.memory
    first = next(iter(entries))
    batch = entries[first][0].batch
    costs = [slots.cost_of(held) for held, _ in entries.values()]
    if memory.bytes_used + sum(costs) + batch_cost(batch) > memory.bytes_max:
        return False
    if slots.values is not None:
        if not slots.values.fits(sum(costs)):  # An entry takes less room on disk than in memory.
            return False
        replaced = [slots.current[slot] for slot in entries if slot in slots.current]
        slots.values.replaced_all([held for held, _ in entries.values()], replaced)
    current, shards, shard_of, places = slots.current, slots.shards, slots.configuration.shard_of, memory.places
    journal, open_, table = slots.journal, slots.open, slots.promises
    memory.hold(batch, first, len(entries))
    settled: list[Promise] = []
    raws: list[bytes] = []
    for cost, (slot, (held, promise)) in zip(costs, entries.items(), strict=True):
        raw = held.header
        before = current.get(slot)
        shard = shards[shard_of(slot)]
        shard.sum = b""
        if journal is not None:
            journal.entries.setdefault(slot, before)
            journal.promises.setdefault(slot, (promise,))
        if before is None:
            memory.charge(slot, cost)
            shard.slots[slot] = None
        else:
            place = places[slot]
            if place.uses < USES_MAX:
                place.uses += 1
            if place.value_uses < USES_MAX:
                place.value_uses += 1
            if place.cost != cost:
                memory.charge(slot, cost - place.cost)
            if before.batch.held_count > 1 and not before.path:
                before.batch.held_count -= 1
            elif memory.release(before.batch, slot) and journal is not None:
                journal.released.append(before.batch)
        current[slot] = held
        if promise.header.expires_at_us or promise.header.kind == DELETE:
            slots.schedule_reap(slot, held.stamp, max(header_expires_at(raw), held.time_us))
        del open_[slot], table[promise]
        settled.append(promise)
        raws.append(raw)
    slots.feed.note_all(raws)
    slots.feed.note_slots(entries)
    memory.unpromised_all(settled)
    return True
