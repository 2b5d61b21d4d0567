"""A cache in a dict, with the methods of `Client` that the caching patterns use.

It is fast enough for thousands of cases, and fails as the test wants.
"""

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from types import SimpleNamespace
from typing import Any, cast

from quorumcache.client import Client
from quorumcache.core.client.outcome import (
    UNAVAILABLE,
    Doubted,
    Failed,
    Found,
    Missed,
    Outcome,
    Unchanged,
    Written,
    header_of,
)
from quorumcache.core.model import PUT, encode_header, slot_of, stamp_of
from quorumcache.driver.loaders.loader_limit import OUTAGE_LOADERS_MAX, LoaderLimit
from quorumcache.driver.loaders.single_flight import SingleFlight
from quorumcache.driver.namespace.operations import Fill
from quorumcache.driver.runtime.outage import Outage
from quorumcache.driver.runtime.outcomes import error_of
from quorumcache.driver.runtime.requests import AskLoads, ReadEntry
from quorumcache.driver.values.arguments import Key, key_bytes
from quorumcache.driver.values.envelope import DELETED, STALE_VALUE, present
from quorumcache.driver.values.serializers import BytesSerializer
from quorumcache.errors import OutcomeUnknown, Unavailable

#: The ways in which the cache fails. "" is no failure. With "down", a call fails and does nothing. After "unknown", a
#: write takes effect (done), never does (lost), or does so later (late).
FAILURES = ("", "down", "unknown, done", "unknown, lost", "unknown, late")


class FakeCache:
    """The data that several clients share."""

    def __init__(self) -> None:
        self.clock_us = 1
        self._held: dict[bytes, tuple[int, bytes | None]] = {}
        self._late: list[tuple[bytes, int, bytes | None]] = []

    @property
    def rows(self) -> dict[bytes, bytes]:
        """Return the values that the cache shows."""
        return {
            key: data for key, (_, x) in self._held.items() if x is not None and (data := present(x).data) is not None
        }

    def outcome(self, key: bytes) -> Outcome:
        """Return the outcome of a read."""
        if key not in self._held:
            return Missed(4)
        stamp, value = self._held[key]
        header = encode_header(slot_of(b"fake", key), stamp_of(stamp, bytes(32), 0), PUT, bytes(32), 0, 0)
        return Missed(4, header) if value is None else Found(header, bytes(16) + value)

    def stamp(self) -> int:
        """Return a stamp. As with a real client, later writes have higher stamps."""
        self.clock_us += 1000
        return self.clock_us - 500

    def put(self, key: bytes, stamp: int, value: bytes | None, *, late: bool = False) -> None:
        """Write a value with its stamp. Of two writes of a key, the one with the higher stamp stays."""
        if late:
            self._late.append((key, stamp, value))
        elif stamp > self._held.get(key, (0, None))[0]:
            self._held[key] = (stamp, value)

    def follow(self, key: bytes, value: bytes | None) -> None:
        """Write a value with the lowest stamp above the key's entry, as a fill does."""
        self._held[key] = (self._held.get(key, (0, None))[0] + 1, value)

    def deliver(self) -> None:
        """Apply the late writes, whose outcome was unknown."""
        late, self._late = self._late, []
        for key, stamp, value in late:
            self.put(key, stamp, value)


class FakeClient:
    """A client of the cache."""

    def __init__(self, cache: FakeCache) -> None:
        self.cache = cache
        self.failure = ""
        self.serializer = BytesSerializer()
        self.writer = b"writer"
        self.namespace_name = "default"
        self.configuration = SimpleNamespace(cluster_id="fake")
        self._operations = FakeOperations(self)

    def as_client(self) -> Client:
        return cast(Client, self)

    @property
    def time_us(self) -> int:
        self.cache.clock_us += 1
        return self.cache.clock_us

    def check(self, key: Key, value: Any, *, ttl: float | None = None) -> None:
        self.serializer.dumps(value)

    def check_key(self, key: Key) -> None:
        key_bytes(key)

    def check_ttl(self, ttl: float | None) -> None:
        pass

    async def get(self, key: Key) -> bytes | None:
        return (await self.get_many([key])).get(key)

    async def get_many(self, keys: Iterable[Key]) -> dict[Key, bytes]:
        await self._turn()
        return {key: self.cache.rows[key_bytes(key)] for key in keys if key_bytes(key) in self.cache.rows}

    async def read(self, key: Key) -> Outcome:
        try:
            await self._turn()
        except Unavailable as error:
            return Failed(UNAVAILABLE, str(error))
        return self.cache.outcome(key_bytes(key))

    def data_of(self, key: Key, found: Found) -> bytes:
        return present(found.salted[16:]).data or b""

    async def set_many(self, items: Mapping[Key, bytes], *, ttl: float | None = None) -> None:
        await self._write({key_bytes(key): value for key, value in items.items()})

    async def delete_many(self, keys: Iterable[Key]) -> None:
        await self._write(dict.fromkeys(map(key_bytes, keys), None))

    async def _write(self, rows: Mapping[bytes, bytes | None]) -> int:
        if not rows:
            return 0
        stamp = self.cache.stamp()
        await self._turn()
        if self.failure != "unknown, lost":
            for key, value in rows.items():
                self.cache.put(key, stamp, value, late=self.failure == "unknown, late")
        if self.failure:
            raise OutcomeUnknown("not confirmed in time")
        return stamp

    async def _turn(self) -> None:
        await asyncio.sleep(0)
        if self.failure == "down":
            raise Unavailable("too few nodes")


class FakeOperations:
    """The part of `Operations` that `CachedRows` and `Lease` use. A slot is the key's bytes, and nothing expires."""

    is_exact = is_primary = False
    knows_cluster = True
    own_bytes_max = 1 << 20
    configuration = SimpleNamespace(
        max_skew_us=10**9,
        load_notice_us=10**9,
        load_memory_us=2 * 10**9,
        q=3,
        rights_table=SimpleNamespace(may=lambda *right: True),
        group_of=lambda slot: SimpleNamespace(id=b"group"),
    )
    writer = b"writer"
    settings = SimpleNamespace(attempts=1, ttl=None)
    paging = SimpleNamespace(entry_bytes_max=1 << 20)

    def __init__(self, client: FakeClient) -> None:
        self._client = client
        self.connection = SimpleNamespace(
            loader_limit=LoaderLimit(OUTAGE_LOADERS_MAX), outages={"default": Outage()}, leases={}
        )
        self.namespace = "default"
        self.main = self
        # A closed engine begins no probe, so this cache never counts as silent.
        self.engine = SimpleNamespace(
            is_open=True, closed=True, chores=SingleFlight(), last_step=lambda call, step: step()
        )
        self.untraced = self
        self.slot, self.read, self.encode_whole = key_bytes, client.read, client.serializer.dumps

    def cluster_us(self) -> int:
        return self._client.cache.clock_us

    async def one(self, request: AskLoads, *, is_write: bool) -> Outcome:
        """Answer the notice of a loader. This cache has no bulk deletions."""
        return Doubted([], {})

    async def try_whole(self, slot: bytes, outcome: Outcome) -> Outcome:
        """Return `outcome`, because this cache has no large values."""
        return outcome

    def count_hits(self, hits_count: int, keys_count: int = 1) -> None:
        """Count nothing. tests/client/test_hit_ratio.py uses real clients."""

    def expires_at(self, ttl: float | None) -> int:
        return 0

    def expiry(self, ttl: float | None) -> int:
        return 0

    def shows_deletes(self, outcome: Outcome) -> bool:
        return True

    def check_rewrite(self, stored: bytes) -> None:
        """No value has pages here, so none needs further rights."""

    def check_miss(self, outcome: Outcome) -> None:
        if isinstance(outcome, Failed):
            raise error_of(outcome)

    def bytes_of(self, slot: bytes, found: Found) -> bytes:
        return found.salted[16:]

    def value_of(self, data: bytes) -> Any:
        return STALE_VALUE if data == DELETED else present(data).data

    def is_large(self, stored: bytes) -> bool:
        return False

    async def release(self, slots: Iterable[bytes]) -> None:
        """No value has pages here."""

    async def whole(self, slot: bytes, outcome: Outcome) -> Outcome:
        return outcome

    async def read_many(self, slots: Sequence[bytes]) -> list[Outcome]:
        return [await self.read(slot) for slot in slots]

    async def many(self, requests: Sequence[ReadEntry], *, is_write: bool) -> list[Outcome]:
        return await self.read_many([each.slot for each in requests])

    async def write_values(self, writes: Sequence[tuple[bytes, bytes]], kind: int, expires_at_us: int) -> list[Outcome]:
        stamp = await self._client._write(dict(writes))
        return [Written(stamp_of(stamp, bytes(32), 0))] * len(writes)

    async def write_fills(self, writes: Sequence[Fill]) -> list[Outcome]:
        await self._client._turn()
        cache, outcomes = self._client.cache, []
        for write in writes:
            is_unchanged = header_of(cache.outcome(write.slot)) == write.header
            if is_unchanged:
                cache.follow(write.slot, write.value if write.kind == PUT else None)
            outcomes.append(Written(b"") if is_unchanged else Unchanged(b"", b""))
        return outcomes
