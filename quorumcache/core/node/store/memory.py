"""Counts the memory that a node's entries and promises take, and says which keys to evict first.

A *pool* is memory that keys compete for, with its own policy of eviction. Each namespace with a quota has a pool; all
others share one. A key is named by the slot of its empty field, and its cost includes all of its fields. This module
does not know which entries may be evicted at all: node/store/slots.py decides that.

The entries of one batch share a certificate and leaves. Their cost counts once for the node, and once in every pool
that has an entry of the batch. No namespace can therefore make another pay for a batch that it keeps in memory.
Exact entries are never evicted, so no policy knows them. Each has its own certificate, and their batches cost nothing.
Promises have a budget of their own, so a flood of them cannot evict entries.

The constants are the cost of Python objects beside their bytes, fitted to the growth of real processes with
bench/memory.py.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final

from quorumcache.core import merkle
from quorumcache.core.config import Configuration
from quorumcache.core.model import BATCH_COUNT_MAX, HEADER_BYTES_MAX, Certificate, header_writer
from quorumcache.core.node.store.eviction import USES_MAX, Place, Policy
from quorumcache.core.node.store.held import PACKED, Promise
from quorumcache.core.proofs.ballots import SIGNATURE_BYTES
from quorumcache.core.proofs.certificate import Batch

#: Cost of one entry beside its value, its salt and its header. The header's bytes count twice, because the node keeps
#: the slot, which is a part of the header, as a separate object too.
ENTRY_OVERHEAD_BYTES: Final = 470
#: Cost of an exact entry beside its value, its salt, its header, its slot and its packed certificate.
EXACT_OVERHEAD_BYTES: Final = 480
#: Cost of an entry's path beside the path's bytes, if the batch came without leaves.
PATH_OVERHEAD_BYTES: Final = 33
#: Further cost of an entry that expires or is a tombstone: the note of when to remove it.
REAP_OVERHEAD_BYTES: Final = 240
#: Cost of the objects, digests and keys of a batch's certificate. `batch_cost` adds the parts whose size varies.
BATCH_OVERHEAD_BYTES: Final = 640
#: Cost of one grant beside its bitmap, which has one bit for each header of the batch.
GRANT_OVERHEAD_BYTES: Final = 208
#: Cost of one promise beside its parsed header, which counts as three times the header's bytes.
PROMISE_OVERHEAD_BYTES: Final = 720
#: Cost of a batch that has promises, beside its leaves.
PROMISED_BATCH_OVERHEAD_BYTES: Final = 320
#: The most that one promise can cost.
PROMISE_BYTES_MAX: Final = (
    PROMISE_OVERHEAD_BYTES + PROMISED_BATCH_OVERHEAD_BYTES + 3 * HEADER_BYTES_MAX + 32 * BATCH_COUNT_MAX
)
#: A made-up writer, under which the memory of all votes and locks of compare-and-set is counted.
BALLOTS: Final = b""
#: Namespaces without a quota always share at least one part in eight of the node's memory, whatever the quotas say.
_COMMON_PART_MIN: Final = 8


class Pool:
    """Memory that keys compete for. `bytes_max` is the namespace's quota, or 0 without one.

    `exact_bytes` is the part of `bytes_used` that only clients can free. After a search that found nothing to evict,
    the next search waits until `look_again_us`.
    """

    __slots__ = (
        "bytes_max",
        "bytes_used",
        "evicted_us",
        "exact_bytes",
        "full_until_us",
        "look_again_us",
        "namespace",
        "nearly_full_until_us",
        "number",
        "overdue",
        "policy",
        "unseen_count",
    )

    def __init__(self, number: int, namespace: str, bytes_max: int, places: dict[bytes, Place]) -> None:
        self.number = number
        self.namespace = namespace
        self.bytes_max = bytes_max
        self.bytes_used = 0
        self.exact_bytes = 0
        self.look_again_us = 0
        self.policy = Policy(places)
        #: When the node last evicted a key of this pool, or 0.
        self.evicted_us = 0
        #: Until these times, the quota of an exact namespace counts as used up, or nearly so (§17).
        self.full_until_us = self.nearly_full_until_us = 0
        #: Slot -> when its entry was due to be reaped, and its stamp. These wait until the node has caught up.
        self.overdue: OrderedDict[bytes, tuple[int, bytes]] = OrderedDict()
        #: How many of `overdue` the node has not looked at since it last caught up further.
        self.unseen_count = 0


class Memory:
    """The memory that one node's entries and promises take.

    `bytes_used` stays within `bytes_max` if callers ask `fits` first, and `promises_bytes` within `promises_bytes_max`
    if they ask `fits_promise`.
    """

    __slots__ = (
        "_batches",
        "_by_namespace",
        "_promised",
        "_promised_by",
        "_quotas_bytes",
        "_shares",
        "bytes_max",
        "bytes_used",
        "places",
        "pools",
        "promises_bytes",
        "promises_bytes_max",
        "with_paths",
    )

    def __init__(self, configuration: Configuration, bytes_max: int, promises_bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self.bytes_used = 0
        self.promises_bytes = 0
        self.promises_bytes_max = promises_bytes_max
        #: Certificate -> its batch, for batches that entries may share.
        self._batches: dict[Certificate, Batch] = {}
        #: Batch -> the slots of its entries whose paths are not shared yet (paths.py).
        self.with_paths: dict[Batch, list[bytes]] = {}
        #: Leaves of a batch -> [the one copy that all of its promises share, how many promises are open].
        self._promised: dict[bytes, list[Any]] = {}
        #: Writer -> its part of `promises_bytes`.
        self._promised_by: dict[bytes, int] = {}
        #: The keys of all pools. An exact key is here only if values.py counts its uses, and is in no queue.
        self.places: dict[bytes, Place] = {}
        #: First the pool of all namespaces without a quota, then one for each namespace that has a quota.
        self.pools = [Pool(0, "", 0, self.places)]
        self._by_namespace: dict[bytes, Pool] = {}
        for info in configuration.namespaces:
            if info.quota_bytes:
                name = info.name.encode("ascii")
                pool = Pool(len(self.pools), info.name, info.quota_bytes, self.places)
                self.pools.append(pool)
                self._by_namespace[bytes((len(name),)) + name] = pool
        #: (batch, pool number) -> how many entries of the batch are in the pool. Empty without quotas.
        self._shares: dict[tuple[Batch, int], int] = {}
        self._quotas_bytes = sum(pool.bytes_max for pool in self.pools)

    def pool_of(self, key: bytes) -> Pool:
        """Return the pool that the key belongs to."""
        if not self._by_namespace:
            return self.pools[0]
        return self._by_namespace.get(key[: 1 + key[0]], self.pools[0])

    def touched(self, keys: Iterable[bytes]) -> None:
        """Count a use of these keys. Runs for every read that a node answers, so it does as little as possible."""
        find = self.places.get
        for key in keys:
            place = find(key)
            if place is not None and place.uses < USES_MAX:
                place.uses += 1

    # --- sums ---

    def charge(self, key: bytes, change: int) -> None:
        """Add `change` bytes, which may be negative, to the cost of a key. The key may be new."""
        pool = self.pool_of(key)
        if key in self.places:
            pool.policy.resized(key, change)
        else:
            pool.policy.added(key, change)
        pool.bytes_used += change
        self.bytes_used += change

    def charge_exact(self, slot: bytes, change: int, value_change: int = 0) -> None:
        """Do the same as `charge` for an exact slot. `value_change` is for a value that may move to the disk."""
        pool = self.pool_of(slot)
        pool.exact_bytes += change
        pool.bytes_used += change + value_change
        self.bytes_used += change + value_change

    def written_again(self, key: bytes, change: int) -> None:
        """Count a use of a key that was overwritten, and add `change` bytes to its cost. Mostly `change` is 0."""
        place = self.places[key]
        if place.uses < USES_MAX:
            place.uses += 1
        if change:
            self.charge(key, change)

    def forget(self, key: bytes, *, evicted: bool = False) -> None:
        """Remove a key that has no entries left. `evicted` means that it had to go because memory was short."""
        pool = self.pool_of(key)
        cost = self.places[key].cost
        if evicted:
            pool.policy.evicted(key)
        else:
            pool.policy.removed(key)
        pool.bytes_used -= cost
        self.bytes_used -= cost

    def hold(self, batch: Batch, key: bytes, count: int = 1) -> None:
        """Count `count` more entries of `batch`, in the pool of `key`."""
        if batch.held_count == 0:
            self.bytes_used += batch_cost(batch)
            if batch.certificate.count > 1 or batch.certificate.ballot == PACKED:
                self._batches.setdefault(batch.certificate, batch)
        batch.held_count += count
        if self._by_namespace:
            pool = self.pool_of(key)
            before = self._shares.get((batch, pool.number), 0)
            if before == 0:
                pool.bytes_used += batch_cost(batch)
            self._shares[batch, pool.number] = before + count

    def grow_batch(self, batch: Batch, size: int, saved: Counter[Pool]) -> bool:
        """Add `size` bytes to the cost of a held batch, whose entries will cost `saved` less.

        Return False, and change nothing, if the node would gain nothing or a quota would be exceeded.
        """
        pools = [pool for pool in self.pools if (batch, pool.number) in self._shares]
        growing = (pool for pool in pools if saved[pool] < size)
        if saved.total() < size or any(0 < pool.bytes_max < pool.bytes_used + size - saved[pool] for pool in growing):
            return False
        self.bytes_used += size
        for pool in pools:
            pool.bytes_used += size
        return True

    @property
    def has_quotas(self) -> bool:
        """Return whether any namespace has a quota."""
        return bool(self._by_namespace)

    def release(self, batch: Batch, key: bytes) -> bool:
        """Count one entry less of the batch, under this key, and return whether it was the batch's last."""
        batch.held_count -= 1
        if self.with_paths and key in (slots := self.with_paths.get(batch, [])):
            slots.remove(key)
            if not slots:
                del self.with_paths[batch]
        if batch.held_count == 0:
            self.bytes_used -= batch_cost(batch)
            if self.batch_with(batch.certificate) is batch:
                del self._batches[batch.certificate]
        if self._by_namespace:
            pool = self.pool_of(key)
            count = self._shares.pop((batch, pool.number)) - 1
            if count:
                self._shares[batch, pool.number] = count
            else:
                pool.bytes_used -= batch_cost(batch)
        return batch.held_count == 0

    def batch_with(self, certificate: Certificate) -> Batch | None:
        """Return the batch with this certificate if entries may share it, and the node holds one of them."""
        return self._batches.get(certificate) if certificate.count > 1 or certificate.ballot == PACKED else None

    def indexed_batches(self) -> set[Batch]:
        """Return all batches that these tables keep in memory."""
        return {*self._batches.values(), *self.with_paths, *(batch for batch, _ in self._shares)}

    def unpromised(self, header: bytes, leaves: bytes) -> None:
        """Count one promise less for this header."""
        cost = PROMISE_OVERHEAD_BYTES + 3 * len(header)
        shared = self._promised[leaves]
        shared[1] -= 1
        if shared[1] == 0:
            del self._promised[leaves]
            cost += PROMISED_BATCH_OVERHEAD_BYTES + len(leaves)
        self.charge_promises(header_writer(header), -cost)

    def promised(self, leaves: bytes, headers: Sequence[bytes]) -> bytes:
        """Count promises for these headers of one batch, and return the leaves that the promises have to keep.

        All promises of a batch share one copy of the leaves, even if the batch was sent again. Otherwise each promise
        could hold 32 KiB of its own.
        """
        cost = len(headers) * PROMISE_OVERHEAD_BYTES + 3 * sum(map(len, headers))
        shared = self._promised.get(leaves)
        if shared is None:
            shared = self._promised[leaves] = [leaves, 0]
            cost += PROMISED_BATCH_OVERHEAD_BYTES + len(leaves)
        shared[1] += len(headers)
        self.charge_promises(header_writer(headers[0]), cost)
        kept: bytes = shared[0]
        return kept

    def unpromised_all(self, promises: Sequence[Promise]) -> None:
        """Do the same as `unpromised` for all these promises, which have the same writer."""
        cost = len(promises) * PROMISE_OVERHEAD_BYTES
        for promise in promises:
            cost += 3 * len(promise.header.raw)
            leaves = promise.leaves
            shared = self._promised[leaves]
            shared[1] -= 1
            if shared[1] == 0:
                del self._promised[leaves]
                cost += PROMISED_BATCH_OVERHEAD_BYTES + len(leaves)
        self.charge_promises(promises[0].header.writer, -cost)

    def charge_promises(self, writer: bytes, change: int) -> None:
        """Add `change` bytes, which may be negative, to the writer's part of the memory for promises."""
        self.promises_bytes += change
        own = self._promised_by.pop(writer, 0) + change
        if own:
            self._promised_by[writer] = own

    def take_over(self, before: Memory) -> bool:
        """Take the keys and promises of `before`, which is given up. Call this before anything else is counted.

        Return False if the list of namespaces with a quota has changed. In that case the order of eviction starts
        again, from the order in which `before` got the keys. Batches and exact entries are not counted yet: the
        caller has to `hold` and charge them again.
        """
        self._promised, self._promised_by = before._promised, before._promised_by
        self.promises_bytes, self.with_paths = before.promises_bytes, before.with_paths
        if [pool.namespace for pool in self.pools] == [pool.namespace for pool in before.pools]:
            for pool, old in zip(self.pools, before.pools, strict=True):
                pool.policy, pool.bytes_used, pool.exact_bytes = old.policy, old.bytes_used, old.exact_bytes
                pool.evicted_us, pool.overdue, pool.unseen_count = old.evicted_us, old.overdue, old.unseen_count
            self.places, self._shares, self.bytes_used = before.places, before._shares, before.bytes_used
            self._batches = before._batches
            return True
        for old in before.pools:
            for key, plan in old.overdue.items():
                self.pool_of(key).overdue[key] = plan
        for key, place in before.places.items():
            if place.is_here:
                self.charge(key, place.cost)
                self.places[key].uses = place.uses
        return False

    # --- room ---

    def fits_promise(self, writer: bytes, cost: int = PROMISE_BYTES_MAX) -> bool:
        """Return whether there is room for one more promise of the writer.

        A writer may use at most half of the memory that the other writers leave. The first one can take half of the
        memory, the next half of the rest, so a flood of one writer's promises does not keep the others out.
        """
        left = self.promises_bytes_max - self.promises_bytes
        return cost <= left and self._promised_by.get(writer, 0) <= left

    def fits_promises(self, writer: bytes, count: int, headers_bytes: int) -> bool:
        """Return whether `fits_promise` would hold before each of `count` promises of one batch."""
        cost = count * (PROMISE_OVERHEAD_BYTES + 32) + 3 * headers_bytes + PROMISED_BATCH_OVERHEAD_BYTES
        left = self.promises_bytes_max - self.promises_bytes - cost
        return left >= PROMISE_BYTES_MAX and self._promised_by.get(writer, 0) + cost <= left

    def fits_any_key(self, cost: int) -> bool:
        """Return whether `cost` more bytes fit, no matter which key gets them.

        With quotas, the result is always False: ask `fits` for each key.
        """
        return not self._by_namespace and self.bytes_used + cost <= self.bytes_max

    def fits(self, key: bytes, cost: int) -> bool:
        """Return whether the key may grow by `cost` bytes."""
        if self.bytes_used + cost > self.bytes_max:
            return False
        if not self._by_namespace:
            return True
        pool = self.pool_of(key)
        return not pool.bytes_max or pool.bytes_used + cost <= pool.bytes_max

    def is_bound_by_quota(self, pool: Pool) -> bool:
        """Return whether a quota leaves `pool` less room than the node has."""
        return 0 < pool.bytes_max < pool.bytes_used + self.bytes_max - self.bytes_used

    def could_fit(self, key: bytes, cost: int) -> bool:
        """Return whether `cost` bytes would fit into an empty node. If not, evicting other keys does not help."""
        most = self.pool_of(key).bytes_max or self.bytes_max
        return cost <= min(most, self.bytes_max)

    def why_full(self, key: bytes, cost: int) -> str:
        """Return the reason that a writer is told if `fits` is False."""
        pool = self.pool_of(key)
        if pool.bytes_max and pool.bytes_used + cost > pool.bytes_max:
            return f"namespace {pool.namespace} is at its quota, and nothing in it is old enough to evict"
        return "the node is full, and nothing in it is old enough to evict"

    def pools_to_evict(self, key: bytes, cost: int) -> Iterator[Pool]:
        """Yield the pools that have to evict so that the key can grow by `cost` bytes.

        Each pool has a *share* of the memory: its quota, or for the common pool the memory that the quotas leave.

        If the key's namespace is at its quota, only its own pool evicts. Otherwise the pool that is fullest relative to
        its share evicts first. The others follow in that order. Of these, a pool within its share is skipped, unless it
        is the key's own pool.
        """
        if not self._by_namespace:
            yield self.pools[0]
            return
        pool = self.pool_of(key)
        if pool.bytes_max and pool.bytes_used + cost > pool.bytes_max:
            yield pool
            return

        def part_used(pool: Pool) -> float:
            return pool.bytes_used / max(1.0, self._share_of(pool))

        # A pool within its share keeps its entries, even if the others have nothing old enough to evict.
        first, *others = sorted((each for each in self.pools if each.bytes_used), key=part_used, reverse=True) or [pool]
        yield first
        yield from (other for other in others if other is pool or part_used(other) > 1)

    def exact_bytes_max(self, pool: Pool) -> int:
        """Return how far the exact entries of `pool` can grow, if the node evicts all that it may for them."""
        others = [each for each in self.pools if each is not pool]
        kept = sum(max(each.exact_bytes, min(each.bytes_used, int(self._share_of(each)))) for each in others)
        return min(pool.bytes_max or self.bytes_max, self.bytes_max - kept)

    def _share_of(self, pool: Pool) -> float:
        common = max(self.bytes_max - self._quotas_bytes, self.bytes_max // _COMMON_PART_MIN)
        # If the quotas add up to more than the memory, each counts in proportion.
        return min(1.0, (self.bytes_max - common) / self._quotas_bytes) * pool.bytes_max if pool.number else common


def batch_cost(batch: Batch) -> int:
    """Return the cost that the entries of a batch share while the node holds at least one of them.

    It counts because one small entry can keep the 1,024 leaves and wide bitmaps of its batch in memory.
    """
    certificate, leaves = batch.certificate, batch.leaves
    if certificate.ballot:
        return 0
    grants = certificate.grants
    each = GRANT_OVERHEAD_BYTES + (len(grants[0].bitmap) if grants else 0)
    cost = BATCH_OVERHEAD_BYTES + len(batch.counts) + len(grants) * each
    if leaves:
        # Count the inner hashes even if they are not computed yet. Only `grow_batch` changes a held batch's cost.
        cost += len(leaves) + (merkle.upper_bytes(len(leaves) >> 5) if certificate.count > 1 else 0)
    return cost if batch.tree is None else cost + len(batch.tree)


def unpacked_cost(certificate: Certificate) -> int:
    """Return the cost of an exact entry's certificate that is not packed, because an earlier version has stored it."""
    signatures = [certificate.signature, *(grant.signature for grant in certificate.grants)]
    paths_bytes = sum(len(signature[SIGNATURE_BYTES:]) for signature in signatures)
    return BATCH_OVERHEAD_BYTES + len(certificate.grants) * GRANT_OVERHEAD_BYTES + paths_bytes


def entry_cost(header_bytes: int, salted_bytes: int, *, needs_reaping: bool) -> int:
    """Return the cost of one entry apart from its batch. `needs_reaping`: it expires, or is a tombstone."""
    return ENTRY_OVERHEAD_BYTES + 2 * header_bytes + salted_bytes + (REAP_OVERHEAD_BYTES if needs_reaping else 0)
