"""Makes room when the nodes are full, by deleting the keys that were used least recently.

Nodes cannot evict exact entries themselves, because a forgotten entry could let an older one return. A delete by
compare-and-set is safe. As in Redis, the victims are the coldest keys of a sample. A key's last use is its last write
by any gateway, or its last read through this gateway.
"""

from __future__ import annotations

import logging
import math
import random
import time
from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from itertools import repeat
from typing import Any, Final, NamedTuple

from quorumcache.core.client.exact.draft import Change
from quorumcache.core.client.outcome import Decided, Found
from quorumcache.core.client.transaction.marks import version_of
from quorumcache.core.model import DELETE, PUT, header_time, slot_parts
from quorumcache.driver.pipeline import ChangeSlot, ReadSlot, WriteSlot, run_pipeline
from quorumcache.errors import QuorumCacheError
from quorumcache.redis_store.database import Database
from quorumcache.redis_store.executor.store import record_of
from quorumcache.redis_store.executor.sweeper import Sweeper
from quorumcache.redis_store.keyspace.view import Event, Name, View
from quorumcache.redis_store.listings import keys_of_shards
from quorumcache.redis_store.records import PROBE_KEY, id_in, size_of
from quorumcache.redis_store.salts import is_evictable

#: Which keys of exact databases are deleted when the nodes are full: any, those with a time to live, or none.
POLICIES: Final = ("allkeys-lru", "volatile-lru", "noeviction")
#: The gateway remembers the last use of at least this many keys, and at most twice as many.
USED_MAX: Final = 160_000
#: One round of eviction examines this many keys. It deletes at most 1 / `_VICTIMS_PART` of them.
SAMPLE: Final = 1024
_VICTIMS_PART: Final = 8
#: One round frees this much more than the refused write needs, so that the next writes find room too.
_SPARE_BYTES: Final = 1 << 20
#: A round that finds this many unused pages frees only those, and evicts no key.
_ENOUGH_PAGES: Final = 64
#: Nodes keep a tombstone about this long. Until then, deleting a value below `_SMALL_BYTES` frees little memory.
_TOMBSTONE_S: Final = 25.0
_SMALL_BYTES: Final = 512
_SAMPLE_READS_MAX: Final = 32
#: A round stops examining keys when the total size of their values exceeds this.
_SAMPLE_BYTES_MAX: Final = 16 << 20
_PROBE_BYTES: Final = 256 << 10
#: The pause after a round that freed nothing, and after a probe.
_REST_S: Final = 1.0
#: A value of up to this size that expires within `LOCK_US_MAX` may be a lock, and is never evicted.
LOCK_BYTES_MAX: Final = 64
LOCK_US_MAX: Final = 3600_000_000
_LOG: Final = logging.getLogger(__name__)


class _Candidate(NamedTuple):
    used_us: int
    slot: bytes
    name: Name
    version: bytes
    value_id: bytes
    size_bytes: int


class Eviction:
    """Evicts keys of `databases`. `policy` is one of `POLICIES`, and may be changed."""

    def __init__(
        self,
        policy: str,
        databases: Sequence[Database],
        sweeper: Sweeper,
        committed: Callable[[list[Event], dict[bytes, bytes]], None],
        spawn: Callable[[Coroutine[Any, Any, None]], None],
    ) -> None:
        self.policy = policy
        self.evicted_count = 0
        self._databases = databases
        self._sweeper = sweeper
        self._committed = committed
        #: The hash of a slot -> its last use on the monotonic clock. When `_used` is full, it replaces `_used_before`.
        self._used: dict[int, float] = {}
        self._used_before: dict[int, float] = {}
        self._spawn = spawn
        self._is_evicting = False
        self._hopeless_until_s = self._next_probe_s = 0.0
        self._evicted_s = self._median_s = -math.inf
        self._median_us = 0
        self._shard = 0

    def use(self, slot: bytes) -> None:
        """Note that a client has used an existing key."""
        self._used[hash(slot)] = time.monotonic()
        if len(self._used) > USED_MAX:
            self._used, self._used_before = {}, self._used

    def use_all(self, slots: Sequence[bytes]) -> None:
        """Do the same as `use` for each of `slots`, but faster."""
        self._used.update(zip(map(hash, slots), repeat(time.monotonic())))
        if len(self._used) > USED_MAX:
            self._used, self._used_before = {}, self._used

    def note(self, view: View) -> None:
        """Note the use of the keys in a committed view."""
        for slot in view.names:
            if view.root(slot).data is None:
                self._used.pop(hash(slot), None)
                self._used_before.pop(hash(slot), None)
            elif slot not in view.inspected:
                self.use(slot)

    def was_used(self, slot: bytes) -> bool:
        """Return whether a client of this gateway has used the key recently. It then probably exists."""
        return hash(slot) in self._used or hash(slot) in self._used_before

    def idle_s(self, slot: bytes) -> float | None:
        """Return how long ago a client of this gateway used a key, or None if that is unknown."""
        used_s = self._used.get(hash(slot), self._used_before.get(hash(slot)))
        return None if used_s is None else time.monotonic() - used_s

    @property
    def expects_room(self) -> bool:
        """Whether a round is running, or keys were evicted so recently that nodes still have their tombstones."""
        return self.policy != "noeviction" and (self._is_evicting or time.monotonic() < self._evicted_s + _TOMBSTONE_S)

    def on_full(self, slot: bytes, size_bytes: int, nodes_count: int) -> bool:
        """Begin to make room, because `nodes_count` nodes refused a write. Return whether to keep trying the write."""
        namespace, key, _ = slot_parts(slot)
        database = next((each for each in self._databases if each.strings.namespace.encode() == namespace), None)
        now_s = time.monotonic()
        if database is None or self.policy == "noeviction":
            return False
        if now_s < self._hopeless_until_s:
            return self.expects_room
        if self._is_evicting:
            return key != PROBE_KEY
        if nodes_count > database.strings.configuration.f:
            self._is_evicting = True
            self._spawn(self._make_room(database, size_bytes))
        elif now_s > self._next_probe_s and key != PROBE_KEY:
            self._next_probe_s = now_s + _REST_S
            self._spawn(_probe(database, size_bytes))
        return key != PROBE_KEY

    async def _make_room(self, database: Database, size_bytes: int) -> None:
        try:
            if await self._sweeper.free(at_once=True) < _ENOUGH_PAGES and not await self._evict(database, size_bytes):
                self._hopeless_until_s = time.monotonic() + _REST_S
        except QuorumCacheError as error:
            _LOG.warning("could not evict keys: %s", error)
        finally:
            self._is_evicting = False

    async def _evict(self, database: Database, size_bytes: int) -> bool:
        sample = sorted(await self._sample(database))
        victims, wanted_bytes = [], size_bytes + _SPARE_BYTES
        if sample and time.monotonic() > self._median_s + _TOMBSTONE_S:
            self._median_s, self._median_us = time.monotonic(), sample[len(sample) // 2].used_us
        for candidate in sample[: 1 + len(sample) // _VICTIMS_PART]:
            # Deleting a small value frees room only when its tombstone is gone. So a small value is evicted only if it
            # is colder than the sample's median. Otherwise the rounds would evict all small values during that wait.
            if wanted_bytes > 0 and (candidate.size_bytes >= _SMALL_BYTES or candidate.used_us <= self._median_us):
                victims.append(candidate)
                wanted_bytes -= candidate.size_bytes
        deletes = [ChangeSlot(victim.slot, partial(_delete_if, victim.version)) for victim in victims]
        for victim, outcome in zip(victims, await run_pipeline(database.strings, deletes), strict=True):
            if isinstance(outcome, Decided):
                part, key = victim.name
                self.evicted_count += 1
                self._evicted_s = time.monotonic()
                self._committed([(part.number, key, b"evicted", 0)], {victim.slot: b""})
                if victim.value_id:
                    self._sweeper.expect_end(victim.value_id, 0, part, victim.slot)
        await self._sweeper.free(at_once=True)
        return bool(victims)

    async def _sample(self, database: Database) -> list[_Candidate]:
        """Return keys that the policy allows to evict. Each call goes on where the previous one stopped."""
        space, found, laps = database.strings, dict[bytes, _Candidate](), 0
        parts = [part for part in self._databases if part.strings.namespace == space.namespace]
        laps_max, read_bytes = 2 if self._shard else 1, 0
        while len(found) < SAMPLE and laps < laps_max:
            stored, following = await keys_of_shards(space, b"", self._shard, SAMPLE)
            self._shard, laps = following or 0, laps + (following is None)
            names = [Name(part, key) for part in parts for key in part.keys_among(stored)]
            random.shuffle(names)
            for at in range(0, len(names), _SAMPLE_READS_MAX):
                if found and read_bytes > _SAMPLE_BYTES_MAX:
                    return list(found.values())
                some = {name.database.string_slot(name.key): name for name in names[at : at + _SAMPLE_READS_MAX]}
                outcomes = await run_pipeline(space, [ReadSlot(slot) for slot in some])
                read_bytes += sum(len(outcome.salted) for outcome in outcomes if isinstance(outcome, Found))
                for (slot, name), outcome in zip(some.items(), outcomes, strict=True):
                    if isinstance(outcome, Found) and (candidate := self._candidate(slot, name, outcome)):
                        found[slot] = candidate
        return list(found.values())

    def _candidate(self, slot: bytes, name: Name, found: Found) -> _Candidate | None:
        record = record_of(found.header, found.salted)
        if not is_evictable(found.salted) or (self.policy == "volatile-lru" and not record.expires_at_us):
            return None
        now_us, idle_s = name.database.strings.cluster_us(), self.idle_s(slot)
        if 0 < record.expires_at_us < now_us + LOCK_US_MAX and size_of(record) <= LOCK_BYTES_MAX:
            return None
        used_us = max(header_time(found.header), 0 if idle_s is None else now_us - round(idle_s * 1e6))
        return _Candidate(used_us, slot, name, record.version, id_in(record), size_of(record))


async def _probe(database: Database, size_bytes: int) -> None:
    """Test whether the nodes are really full: write a larger value, and delete it.

    The gateway evicts only after f+1 nodes have refused a write, so that a lying node cannot cause evictions. If one
    correct node is full, the others are nearly full. They refuse the larger value, which calls `on_full` again.
    """
    space, slot = database.strings, database.hidden_slot(PROBE_KEY)
    value = bytes(min(size_bytes + _PROBE_BYTES, space.value_bytes_max))
    await run_pipeline(space, [WriteSlot(space, slot, PUT, value, space.cluster_us() + space.configuration.op_time_us)])
    await run_pipeline(space, [WriteSlot(space, slot, DELETE)])


def _delete_if(version: bytes, header: bytes, salted: bytes, cluster_us: int) -> Change | None:
    return Change(DELETE) if header and version_of(header) == version else None
