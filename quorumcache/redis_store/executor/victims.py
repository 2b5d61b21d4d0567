"""Finds the keys to evict. As in Redis, they are the coldest keys of a sample.

A key's last use is its last write by any gateway, or its last read through this gateway. Only a read shows the time of
that write, so the search reads a key unless this gateway has used it later than all victims.
"""

import random
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from quorumcache.core.client.outcome import Found
from quorumcache.core.model import header_time
from quorumcache.driver.pipeline import run_pipeline
from quorumcache.driver.runtime.requests import ReadSlot
from quorumcache.redis_store.database import Database
from quorumcache.redis_store.executor.store import record_of
from quorumcache.redis_store.keyspace.view import Name
from quorumcache.redis_store.listings import keys_of_shards
from quorumcache.redis_store.records import HIDDEN, id_in, size_of
from quorumcache.redis_store.salts import is_evictable

#: A sample has this many keys for each victim, and at least `_SAMPLE_MIN`.
SAMPLE_PART: Final = 4
_SAMPLE_MIN: Final = 128
#: The keys of one read: at first, and if they turn out to have values of at most `_SMALL_BYTES` on average.
_FIRST_READS: Final = 32
_SMALL_READS: Final = 128
_SMALL_BYTES: Final = 8 << 10
#: A search that has a victim stops when it has read this many bytes of values.
_SAMPLE_BYTES_MAX: Final = 16 << 20
#: A value of up to this size that expires within `LOCK_US_MAX` may be a lock, and is never evicted.
LOCK_BYTES_MAX: Final = 64
LOCK_US_MAX: Final = 3600_000_000


class Victim(NamedTuple):
    """A key that may be evicted, with its last use in cluster time. `size_bytes` includes its pages."""

    used_us: int
    slot: bytes
    name: Name
    version: bytes
    value_id: bytes
    size_bytes: int


class Victims:
    """Searches the namespace of `parts`. `idle_s(slot)` is the time since this gateway used a key, if it knows that."""

    def __init__(self, parts: Sequence[Database], idle_s: Callable[[bytes], float | None]) -> None:
        self._parts = parts
        self._space = parts[0].strings
        self._idle_s = idle_s
        # Gateways begin at different shards, so that they seldom choose the same victims.
        self._shard = random.randrange(self._space.configuration.shards)

    async def find(self, count: int, *, only_volatile: bool) -> list[Victim]:
        """Return at most `count` victims, the coldest first. Return none only if the namespace has none.

        Each call goes on where the previous one stopped.
        """
        unread: list[tuple[int, bytes, bytes]] = []  # The last known use, slot and stored key. The coldest is last.
        found: list[Victim] = []
        self._shard %= self._space.configuration.shards
        ends_left = 2 if self._shard else 1
        seen = set[bytes]()
        read_count = 0
        read_bytes = 0
        while not (found and read_bytes > _SAMPLE_BYTES_MAX):
            lacking = max(_SAMPLE_MIN, SAMPLE_PART * count) - len(unread) - len(found)
            if lacking > 0 and ends_left:
                stored, following = await keys_of_shards(self._space, b"", self._shard, lacking + lacking // 8 + 16)
                self._shard, ends_left = following or 0, ends_left - (following is None)
                unread += self._with_uses([key for key in stored if key not in seen and not key.startswith(HIDDEN)])
                unread.sort(reverse=True)
                seen.update(key for _, _, key in unread)
                continue
            count = min(count, 1 + (len(unread) + len(found)) // SAMPLE_PART)
            if not unread or (len(found) >= count and found[count - 1].used_us <= unread[-1][0]):
                break
            are_small = read_bytes < read_count * _SMALL_BYTES
            most = max(_FIRST_READS, min(_SMALL_READS, count - len(found) if unread[-1][0] else len(unread)))
            some = [unread.pop() for _ in range(min(len(unread), most if are_small else _FIRST_READS))]
            outcomes = await run_pipeline(self._space, [ReadSlot(slot) for _, slot, _ in some])
            read_count += len(some)
            for (used_us, slot, key), outcome in zip(some, outcomes, strict=True):
                if isinstance(outcome, Found):
                    read_bytes += len(outcome.salted)
                    if victim := self._victim(used_us, slot, key, outcome, only_volatile):
                        found.append(victim)
            found.sort()
        return found[: min(count, 1 + (len(unread) + len(found)) // SAMPLE_PART)]

    def _with_uses(self, stored: list[bytes]) -> list[tuple[int, bytes, bytes]]:
        now_us = self._space.cluster_us()
        slots = [*map(self._parts[0].hidden_slot, stored)]
        return [
            (0 if idle_s is None else now_us - int(idle_s * 1e6), slot, key)
            for idle_s, slot, key in zip(map(self._idle_s, slots), slots, stored, strict=True)
        ]

    def _victim(self, used_us: int, slot: bytes, stored: bytes, found: Found, only_volatile: bool) -> Victim | None:
        record = record_of(found.header, found.salted)
        if not is_evictable(found.salted) or (only_volatile and not record.expires_at_us):
            return None
        size_bytes = size_of(record)
        if size_bytes <= LOCK_BYTES_MAX and 0 < record.expires_at_us < self._space.cluster_us() + LOCK_US_MAX:
            return None
        name = next((Name(part, key) for part in self._parts for key in part.keys_among([stored])), None)
        if name is None:
            return None
        return Victim(max(used_us, header_time(found.header)), slot, name, record.version, id_in(record), size_bytes)
