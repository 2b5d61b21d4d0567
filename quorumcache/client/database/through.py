"""Read-through and write-through: the database has the data, and the cache has copies. docs/database.md lists the
guarantees."""

from __future__ import annotations

import asyncio
import copy
import inspect
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from functools import partial
from types import TracebackType
from typing import Any, Final, NamedTuple, Self, TypeVar, overload

from quorumcache.client.client import Client
from quorumcache.client.database.repairs import Repairs
from quorumcache.client.database.store import Change, Store
from quorumcache.client.runtime.loader_limit import LoaderLimit
from quorumcache.client.runtime.single_flight import SharedCall, SingleFlight, new_turn
from quorumcache.client.values.durations import Duration, seconds_of
from quorumcache.client.values.keys import Key, distinct_keys, key_bytes
from quorumcache.errors import (
    CannotOpen,
    InvalidKey,
    InvalidValue,
    Misuse,
    OutcomeUnknown,
    QueueFull,
    QuorumCacheError,
    StoreFailed,
    Unavailable,
)

T = TypeVar("T")
#: The cache did not answer.
_UNKNOWN: Final = object()
Loader = Callable[[Key], Awaitable[Any]]

LOADS_MAX: Final = 64
REPAIRS_MAX: Final = 100_000
MISSING_MAX: Final = 10_000


class _Unserializable(NamedTuple):
    """A loaded value that the client's serializer refuses. It is not cached, so each read loads it again."""

    value: Any
    fault: InvalidValue


class ReadThrough:
    """Reads from the cache. If the cache has no value, it is loaded from the database and put there.

        users = ReadThrough(client, load_user, ttl=60)
        await users.get("user:7")

    - `source`: a `Store`, or an async function that returns the value of a key, or None if there is none.
    - `ttl`: how long the cache keeps a loaded value. After a change in the database, reads may be old for that long.
    - `missing_ttl`: how long this object remembers that the database has no value for a key. With 0 it asks each time.
      A value that somebody puts into the cache is seen at once.
    - `cache_timeout`: how many seconds a read waits for the cache before it asks the database instead.

    If several tasks ask for one key at a time, it is loaded once.
    """

    def __init__(
        self,
        client: Client,
        source: Loader | Store,
        *,
        ttl: Duration | None = None,
        missing_ttl: Duration = 1.0,
        cache_timeout: Duration = 2.0,
    ) -> None:
        if not isinstance(source, Store):
            check_loader(source)
        if client.writer is None:
            raise Misuse("this client has no writer's key, so it cannot store loaded values: give it key=...")
        client.check_ttl(ttl)
        self._client = client
        self._source = source
        self._ttl = ttl
        self._missing_ttl_s = seconds_of(missing_ttl, "missing_ttl", or_zero=True)
        # Keys that the database lacks, each with the time until which it is not asked again. The oldest come first.
        self._missing: dict[bytes, float] = {}
        self._cache_timeout = seconds_of(cache_timeout, "cache_timeout")
        # The running loads. They return serialized values, so that each caller decodes its own copy. None stands for no
        # value.
        self._calls: SingleFlight[bytes | _Unserializable | None] = SingleFlight()
        self._loading = asyncio.Semaphore(LOADS_MAX)
        # The keys that each running `get_many` loads, without those that were written since.
        self._asked: list[set[bytes]] = []
        #: The last problem with the cache, in words.
        self.problem = ""
        self._counts = {"hits": 0, "loads": 0, "cache_failures": 0}

    @property
    def counts(self) -> dict[str, int]:
        """The numbers of hits, loads (keys that the database was asked for) and cache_failures."""
        return dict(self._counts)

    @property
    def source(self) -> Loader | Store:
        """The function or store that loads values."""
        return self._source

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    async def close(self) -> None:
        """Cancel the running loads. The client and the store stay open."""
        await self._calls.stop()

    @overload
    async def get(self, key: Key) -> Any | None: ...

    @overload
    async def get(self, key: Key, default: T) -> Any | T: ...

    async def get(self, key: Key, default: Any = None) -> Any:
        """Return the key's value from the cache, or else from the database. Return `default` if neither has one.

        Raises the errors of the source: StoreFailed for the built-in stores. During an outage of the cache, the client
        runs at most `outage_loaders_max` loads at a time. Raises Unavailable if this load has to wait too long.
        """
        value = await self._cached(key)
        if value is None and self._is_missing(key):
            return default
        if value is not None and value is not _UNKNOWN:
            self._counts["hits"] += 1
            return value
        data = await self._calls.run(key_bytes(key), partial(self._load, key))
        return default if data is None else self._value_in(data)

    async def get_many(self, keys: Iterable[Key]) -> dict[Key, Any]:
        """Return a dict of the keys that have a value. Raises as `get` does.

        It takes one round trip to the cache, and one query to a store for the missing keys.
        """
        wanted = distinct_keys(keys)
        cached = await self._cached_many(wanted)
        found = cached or {}
        self._counts["hits"] += len(found)
        missing = [key for key in wanted if key not in found and (cached is None or not self._is_missing(key))]
        if not missing:
            return found
        if not isinstance(self._source, Store):
            loads = [self._calls.run(key_bytes(key), partial(self._load, key)) for key in missing]
            for key, data in zip(missing, await asyncio.gather(*loads), strict=True):
                if data is not None:
                    found[key] = self._value_in(data)
            return found
        # If a key is written during the query, its loaded value may be old, and stays out of the cache.
        fresh = {key_bytes(key) for key in missing}
        self._asked.append(fresh)
        try:
            self._counts["loads"] += len(missing)
            async with self._limit.admit(new_turn()):
                rows = await self._source.load(missing)
            loaded = {key: value for key, value in rows.items() if value is not None}
            self._note_missing(key_bytes(key) for key in missing if key not in loaded and key_bytes(key) in fresh)
            await self._put_many({key: value for key, value in loaded.items() if key_bytes(key) in fresh})
        finally:
            # Compare by identity: `list.remove` could remove an equal set of another call.
            self._asked = [asked for asked in self._asked if asked is not fresh]
        return found | {key: self._value_in(self._data_of(value)) for key, value in loaded.items()}

    async def invalidate(self, key: Key) -> None:
        """Delete the key from the cache only, so that the next `get` asks the database. Raises as `Client.delete`."""
        self._overtake([key])
        await self._client.delete(key)

    # --- for subclasses that write ---

    def _overtake(self, keys: Iterable[Key]) -> None:
        """Record that `keys` are written. Their running loads may return older values, which must not be cached."""
        for key in keys:
            name = key_bytes(key)
            self._missing.pop(name, None)
            self._calls.overtake(name)
            for fresh in self._asked:
                fresh.discard(name)

    def _is_suspect(self, key: Key) -> bool:
        """Return whether the cache may have another value for `key` than the database."""
        return False

    # --- internals ---

    def _is_missing(self, key: Key) -> bool:
        """Return whether the database had no value for the key within `missing_ttl`."""
        return bool(self._missing) and (
            self._missing.get(key_bytes(key), 0.0) > asyncio.get_running_loop().time() and not self._is_suspect(key)
        )

    def _note_missing(self, names: Iterable[bytes]) -> None:
        if not self._missing_ttl_s:
            return
        end_s = asyncio.get_running_loop().time() + self._missing_ttl_s
        for name in names:
            self._missing.pop(name, None)
            self._missing[name] = end_s
        while len(self._missing) > MISSING_MAX:
            del self._missing[next(iter(self._missing))]

    async def _cached(self, key: Key) -> Any | None:
        """Return what the cache has: a value, None, or _UNKNOWN."""
        if self._is_suspect(key):
            return _UNKNOWN
        try:
            async with asyncio.timeout(self._cache_timeout):
                return await self._client.get(key)
        except (Unavailable, TimeoutError, CannotOpen, InvalidValue) as fault:
            self._note_failed_read(fault)
            return _UNKNOWN

    async def _cached_many(self, keys: Sequence[Key]) -> dict[Key, Any] | None:
        """Return the values that the cache has; None if it did not answer."""
        asked = [key for key in keys if not self._is_suspect(key)]
        try:
            async with asyncio.timeout(self._cache_timeout):
                return await self._client.get_many(asked)
        except (Unavailable, TimeoutError, CannotOpen, InvalidValue) as fault:
            self._note_failed_read(fault)
            return None

    def _data_of(self, value: Any) -> bytes | _Unserializable:
        """Return a loaded value in the form that several callers can share."""
        try:
            return self._client.serializer.dumps(value)
        except InvalidValue as fault:
            return _Unserializable(value, fault)

    def _value_in(self, data: bytes | _Unserializable) -> Any:
        """Return a separate copy of the value for each caller."""
        if isinstance(data, bytes):
            return self._client.serializer.loads(data)
        try:
            return copy.deepcopy(data.value)
        except TypeError:
            return data.value  # It cannot be copied, for example an open connection.

    async def _load(self, key: Key, call: SharedCall[bytes | _Unserializable | None]) -> bytes | _Unserializable | None:
        self._counts["loads"] += 1
        async with self._limit.admit(call.turn), self._loading:
            if isinstance(self._source, Store):
                loaded = await self._source.load([key])
                value = loaded.get(key)
            else:
                loading = self._source(key)
                if not inspect.isawaitable(loading):
                    raise Misuse(
                        f"the source returned a {type(loading).__name__}, which cannot be awaited: "
                        "make it an async function"
                    )
                value = await loading
        if value is None:
            if not call.is_overtaken:
                self._note_missing([key_bytes(key)])
            return None
        data = self._data_of(value)
        if isinstance(data, _Unserializable):
            self._note_failure(data.fault)
        elif not call.is_overtaken:
            await call.answer_when(data, self._put_many({key: value}))
        return data

    async def _put_many(self, values: Mapping[Key, Any]) -> None:
        """Store loaded values in the cache. If that fails, the next read loads them again."""
        fitting = {}
        for key, value in values.items():
            try:
                self._client.check(key, value, ttl=self._ttl)
                fitting[key] = value
            except InvalidValue as fault:
                self._note_failure(fault)  # For example, too large. The database continues to serve it.
        try:
            async with asyncio.timeout(self._cache_timeout):
                await self._client.set_many(fitting, ttl=self._ttl)
        except (QuorumCacheError, TimeoutError) as fault:
            self._note_failure(fault)

    @property
    def _limit(self) -> LoaderLimit:
        return self._client._operations.connection.loader_limit

    def _note_failed_read(self, fault: Exception) -> None:
        """Record that the database has to answer: the cache did not, or its value cannot be decoded."""
        self._note_failure(fault)
        if isinstance(fault, Unavailable | TimeoutError):
            self._limit.note_outage()

    def _note_failure(self, fault: Exception) -> None:
        self._counts["cache_failures"] += 1
        self.problem = str(fault) or f"the cache took longer than {self._cache_timeout:g} s"


class WriteThrough(ReadThrough):
    """Reads as `ReadThrough` does. Writes go to the database first, and then to the cache.

        users = WriteThrough(client, SqliteStore("app.db"), ttl=300)
        await users.set("user:7", b"Ada")

    The database has the write when `set` returns. If the cache cannot be reached, the key is deleted there as soon as
    possible. Until then this process reads the key from the database, and others may read the old value.

    With `update=False`, a write deletes the key from the cache instead of setting it.
    """

    def __init__(
        self,
        client: Client,
        store: Store,
        *,
        ttl: Duration | None = None,
        missing_ttl: Duration = 1.0,
        update: bool = True,
        cache_timeout: Duration = 2.0,
        repairs_max: int = REPAIRS_MAX,
    ) -> None:
        check_store(store)
        super().__init__(client, store, ttl=ttl, missing_ttl=missing_ttl, cache_timeout=cache_timeout)
        self._store = store
        self._update = update
        self._repairs = Repairs(client, keys_max=repairs_max)
        self._key_locks: dict[bytes, _KeyLock] = {}
        self._last_us = 0

    @property
    def unrepaired(self) -> int:
        """The number of keys that may have an older value in the cache, as far as this process knows."""
        return len(self._repairs)

    async def close(self, *, timeout: Duration = 10.0) -> None:
        """Wait up to `timeout` seconds for repairs of the cache, then end. Client and store stay open."""
        timeout_s = seconds_of(timeout, "timeout", or_zero=True)
        await super().close()
        try:
            async with asyncio.timeout(timeout_s):
                await self._repairs.finish()
        except TimeoutError:
            raise Unavailable(
                f"{len(self._repairs)} keys of the cache may still show older values, until their ttl ends: "
                f"{self._repairs.problem}"
            ) from None
        finally:
            await self._repairs.stop()

    async def set(self, key: Key, value: Any) -> None:
        """Set the key's value. The database has it when this returns.

        Raises InvalidKey; InvalidValue; QueueFull if too many keys of the cache wait for repair. Nothing was written
        then. After StoreFailed, the database may or may not have the value.
        """
        await self._write([(key, value, False)])

    async def delete(self, key: Key) -> None:
        """Delete the key from the database and the cache; raises as `set` does."""
        await self._write([(key, None, True)])

    async def set_many(self, items: Mapping[Key, Any]) -> None:
        """Set many keys: one transaction of the store. Raises as `set` does."""
        await self._write([(key, value, False) for key, value in items.items()])

    async def delete_many(self, keys: Iterable[Key]) -> None:
        """Delete many keys; raises as `set_many` does."""
        await self._write([(key, None, True) for key in distinct_keys(keys)])

    # --- internals ---

    def _is_suspect(self, key: Key) -> bool:
        return key in self._repairs

    async def _write(self, writes: list[tuple[Key, Any, bool]]) -> None:
        changes = []
        for key, value, deleted in writes:
            changes.append(self._change(key, value, deleted))
        if self._repairs.is_full:
            raise QueueFull(
                f"{len(self._repairs)} keys of the cache wait for repair already, since the cache cannot be written: "
                f"{self._repairs.problem}. Nothing was written"
            )
        names = sorted({key_bytes(change.key) for change in changes})
        key_locks = [self._key_locks.setdefault(name, _KeyLock()) for name in names]
        for key_lock in key_locks:
            key_lock.users += 1
        held = []
        try:
            # Lock the keys in sorted order, so that two writes of many keys cannot wait for each other.
            for key_lock in key_locks:
                await key_lock.lock.acquire()
                held.append(key_lock)
            await self._save(changes)
        finally:
            for key_lock in held:
                key_lock.lock.release()
            for name, key_lock in zip(names, key_locks, strict=True):
                key_lock.users -= 1
                if not key_lock.users:
                    del self._key_locks[name]

    async def _save(self, changes: list[Change]) -> None:
        keys = [change.key for change in changes]
        in_cache = False
        try:
            self._overtake(keys)
            try:
                overtaken = {key_bytes(key) for key in await self._store.save(changes) or ()}
            except (InvalidKey, InvalidValue):
                in_cache = True  # Refused, so nothing changed.
                raise
            except OSError as fault:
                raise StoreFailed(f"the store failed: {str(fault) or type(fault).__name__}") from fault
            self._overtake(keys)
            in_cache = await self._update_cache(
                [change for change in changes if key_bytes(change.key) not in overtaken]
            )
            if overtaken:
                self._repairs.note(overtaken)
        finally:
            # Also after a cancellation, because the database may have the writes.
            if not in_cache:
                self._repairs.note(keys)

    async def _update_cache(self, changes: list[Change]) -> bool:
        """Apply `changes` to the cache. Return False if that failed."""
        last = {key_bytes(change.key): change for change in changes}.values()
        puts = {change.key: change.value for change in last if self._update and not change.deleted}
        gone = [change.key for change in last if not self._update or change.deleted]
        try:
            async with asyncio.timeout(self._cache_timeout):
                await self._client.set_many(puts, ttl=self._ttl)
                await self._client.delete_many(gone)
        except (Unavailable, OutcomeUnknown, TimeoutError) as fault:
            # The database has the write, so the call succeeds. The cache is repaired later.
            self._note_failure(fault)
            return False
        return True

    def _change(self, key: Key, value: Any, deleted: bool) -> Change:
        """Check a write, and return it as a `Change` whose `version` is above that of this object's earlier writes."""
        if deleted:
            self._client.check_key(key)
        elif value is None:
            raise InvalidValue("the value None stands for no value: delete the key")
        else:
            self._client.check(key, value, ttl=self._ttl)
        self._last_us = max(self._last_us + 1, self._client.time_us)
        change = Change(key, value, deleted, self._last_us)
        self._store.check(change)
        return change


def check_loader(loader: object) -> None:
    """Raise Misuse if the loader is not an async function that returns one value."""
    if inspect.isasyncgenfunction(loader) or inspect.isgeneratorfunction(loader):
        raise Misuse("a source that is a generator: let it return one value for the key")
    if not callable(loader):
        raise Misuse(f"a source of type {type(loader).__name__}: give an async function of a key, or a Store")


def check_store(store: object) -> None:
    """Raise Misuse if `store` is not a `Store`."""
    if not isinstance(store, Store):
        raise Misuse(f"a store of type {type(store).__name__}: derive it from Store, with `load` and `save`")


class _KeyLock:
    """The lock of a key that is being written, and how many hold it or wait for it."""

    __slots__ = ("lock", "users")

    def __init__(self) -> None:
        self.lock = asyncio.Lock()
        self.users = 0
