"""The operations that cache backends need beyond those of `Client`, on serialized values.

Backends serialize in their caller's thread, because pickling may use that thread's database connection.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Mapping
from contextlib import asynccontextmanager
from functools import partial
from hashlib import blake2b
from typing import Any, Final, TypeVar
from weakref import WeakValueDictionary

from quorumcache.client import SyncClient
from quorumcache.client.loaders.get_or_set import CACHE_TIMEOUT_S, Loader, Policy, get_or_set
from quorumcache.client.loaders.loader_lock import LOCK_TTL_S, check_lock, release_or_expire
from quorumcache.client.sync.loaders import blocking_get_or_set
from quorumcache.core.client.exact.combined import Joining
from quorumcache.core.client.exact.draft import Change
from quorumcache.core.client.outcome import Failed, Found
from quorumcache.core.config.model import EXACT
from quorumcache.core.model import KEY_BYTES_MAX, PUT, SALT_BYTES, header_expires_at
from quorumcache.driver.exact.locks import Lock
from quorumcache.driver.namespace.lease import Lease, header_of
from quorumcache.driver.runtime.outcomes import error_of
from quorumcache.driver.runtime.process import this_process
from quorumcache.driver.values import envelope
from quorumcache.driver.values.interrupts import is_interrupt
from quorumcache.errors import DeadlineExceeded, Misuse, OutcomeUnknown, PermissionDenied, QueueFull, Unavailable

T = TypeVar("T")
#: Takes the present value, or None for no value. Returns the new one, or None to change nothing.
Changer = Callable[[bytes | None], bytes | None]
#: The same for the header and the stored bytes of an entry.
_EntryChanger = Callable[[bytes, bytes], Change | None]
#: Writes a key under its lock, and returns whether it did.
_LockedWork = Callable[[Lock], Awaitable[bool]]

#: How often a change in a plain namespace begins again because others wrote the key.
CHANGE_TRIES: Final = 16
#: So many callers of one process may line up for the lock of one key, each for so many times a lock's duration.
LINE_CALLERS_MAX: Final = 4096
LINE_LOCK_TIMES_MAX: Final = 4
_HASH_BYTES: Final = 16
#: Django runs a function only for a missing key.
_LOADING: Final = Policy(
    ttl=None,
    eagerness=0,
    stale=0,
    timeout=None,
    cache_timeout=CACHE_TIMEOUT_S,
    on_unavailable="load",
    lock=None,
    lock_ttl=LOCK_TTL_S,
    keep_none=True,
)

_log = logging.getLogger("quorumcache.frameworks")


def key_of(text: str) -> bytes:
    """Return the key for a framework's key of any length. The end of a long one is replaced by a hash."""
    key = text.encode("utf-8", "surrogatepass")
    if len(key) < KEY_BYTES_MAX:
        return key
    return key[: KEY_BYTES_MAX - 2 * _HASH_BYTES] + blake2b(key, digest_size=_HASH_BYTES).hexdigest().encode()


def value_of(data: bytes | None, loads: Callable[[bytes], Any], default: Any) -> Any:
    """Return the value in `data`. Return `default` for None, and for a value that `loads` cannot read."""
    if data is None:
        return default
    try:
        return loads(data)
    except Exception as fault:  # For example, its class is gone after a deployment.
        if is_interrupt(fault):
            raise
        _log.warning("a cached value cannot be read, and counts as missing: %s", type(fault).__name__)
        return default


def _check_held(lock: Lock) -> None:
    """Raise OutcomeUnknown if `lock` may have ended before a write. Its next holder may have read the old value."""
    if not lock.left:
        raise OutcomeUnknown(
            "the change took longer than its lock lasts, so another change may replace it. "
            "Read the key before you try again"
        )


async def _work_and_release(work: _LockedWork, lock: Lock) -> bool:
    try:
        is_changed = await work(lock)
    except OutcomeUnknown:
        raise  # The lock is left to expire. Until then, the write could win against that of the next holder.
    except Exception:
        await release_or_expire(lock)
        raise
    await release_or_expire(lock)
    return is_changed


def _log_failure(changing: asyncio.Task[bool]) -> None:
    if not changing.cancelled() and (error := changing.exception()) is not None:
        _log.warning("a change failed after its caller was cancelled: %r", error)


class _Line:
    """The callers of one process that want the lock of one key. They take turns, so that only one of them polls."""

    def __init__(self) -> None:
        self._first = asyncio.Lock()
        self._count = 0

    @asynccontextmanager
    async def turn(self, wait_s: float) -> AsyncIterator[None]:
        """Wait for the earlier callers. Raises QueueFull, or DeadlineExceeded after `wait_s`."""
        advice = "and nothing was changed: try again, or keep busy keys in an exact namespace"
        if self._count >= LINE_CALLERS_MAX:
            raise QueueFull(f"{self._count} calls wait for the lock of this key, {advice}")
        self._count += 1
        try:
            try:
                async with asyncio.timeout(wait_s):
                    await self._first.acquire()
            except TimeoutError:
                raise DeadlineExceeded(f"earlier calls used the lock of this key for {wait_s:g} s, {advice}") from None
            try:
                yield
            finally:
                self._first.release()
        finally:
            self._count -= 1


class Entries:
    """The entries of one namespace. A `ttl` is in seconds: `math.inf` for ever, and 0 or less for expired at once.

    Its async methods belong in the client's event loop: give them to `run` or `wait_for`.
    """

    def __init__(self, client: SyncClient, lock: str | None) -> None:
        """`lock`: the exact namespace for atomic changes in a plain one. The default is the first. Raises Misuse."""
        self.client = client
        self.twin = client._twin
        self.is_closed = False
        self._operations = operations = self.twin._operations
        operations.slot(b"key")  # Refuse a namespace of counters, sets or maps at once.
        configuration = operations.configuration
        self._lock = lock or next((info.name for info in configuration.namespaces if info.type == EXACT), None)
        # Long enough for a read and a write. Others wait for so long if the holder dies.
        self._lock_s = (2 * configuration.op_time_us + 4 * configuration.max_skew_us) / 1e6
        self._turns: WeakValueDictionary[tuple[int, bytes], _Line] = WeakValueDictionary()
        self._changing: set[asyncio.Task[bool]] = set()
        if self._lock is not None:
            check_lock(operations, self._lock, self._lock_s)

    def run(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Block until `coroutine` has run in the client's loop, and return its result."""
        return self.client._run(coroutine)

    async def wait_for(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Do `run` from any event loop, without blocking it."""
        return await asyncio.wrap_future(self.client._thread.submit(coroutine))

    def close(self) -> None:
        """Close the client."""
        self.is_closed = True
        self.client.close()

    def set(self, key: bytes, data: bytes, ttl: float) -> bool:
        """Do `set_many` for one key, blocking. Return whether the value was accepted."""
        if ttl <= 0 or len(data) > self._operations.own_bytes_max:
            return not self.run(self.set_many({key: data}, ttl))
        self.client.set(key, data, ttl=ttl)
        return True

    async def set_many(self, items: Mapping[bytes, bytes], ttl: float) -> list[bytes]:
        """Store `items`, and return the keys whose values are too large. These are deleted, so no old value stays."""
        if ttl <= 0:
            await self.twin.delete_many(items)
            return []
        most = self._operations.own_bytes_max
        large = [key for key, data in items.items() if len(data) > most]
        if large:
            _log.warning("%d values are not cached, because they have more than %d bytes", len(large), most)
            await self.twin.delete_many(large)
        await self.twin.set_many({key: data for key, data in items.items() if len(data) <= most}, ttl=ttl)
        return large

    async def delete(self, key: bytes) -> bool:
        """Delete the key, and return whether it had a value just before."""
        existed = await self.twin.exists(key)
        await self.twin.delete(key)  # Also if it had none, because a loader may be running.
        return existed

    async def touch(self, key: bytes, ttl: float) -> bool:
        """Give the key a new time to live, and return whether it has a value."""
        if ttl <= 0:
            return await self.delete(key)
        # This writes the value again, so it could undo a change unless it takes turns with them.
        return await self.twin.exists(key) and await self.change(key, lambda present: present, ttl, renews=True)

    async def clear(self, prefix: bytes) -> None:
        """Delete all keys that begin with `prefix`."""
        await (self.twin.delete_prefix(prefix) if prefix else self.twin.clear())

    async def add(self, key: bytes, data: bytes, ttl: float) -> bool:
        """Store the value unless the key has one, atomically. Return whether the key had none."""
        if await self.twin.exists(key):
            return False
        return ttl <= 0 or await self.change(key, lambda present: data if present is None else None, ttl)

    async def change(self, key: bytes, change: Changer, ttl: float, *, renews: bool = False) -> bool:
        """Replace the key's value by the result of `change`, atomically. Return False if that is None.

        A key that has a value gets `ttl` only with `renews`. `change` may be called several times, and its errors are
        raised. Raises Misuse in mode primary, and in a cluster without an exact namespace.
        """
        operations = self._operations
        if operations.is_primary:
            raise Misuse(
                "add, incr, decr and touch could undo other writes in mode primary, where reads may be stale: "
                "give the cache a namespace in mode quorum"
            )
        if self._lock is None:
            raise Misuse(
                "add, incr, decr and touch need a namespace of type exact for their locks, and the cluster has none. "
                "Add one, and restart this program: quorumcache admin add-namespace exact --type exact"
            )
        slot, changed = operations.slot(key), partial(self._changed, change, ttl, renews)
        await operations.open()
        if operations.is_exact:
            return await self._compare_and_set(slot, changed)
        return await self._under_lock(slot, partial(self._change_under, slot, changed))

    def get_or_set(self, key: bytes, loader: Callable[[], bytes], ttl: float) -> Any:
        """Do `SyncClient.get_or_set`, but never replace the result of a change."""
        return blocking_get_or_set(self._operations, self.client._dispatcher, key, loader, self._policy(ttl))

    async def aget_or_set(self, key: bytes, loader: Loader, ttl: float) -> Any:
        """Do `get_or_set` in the client's loop."""
        return await get_or_set(self._operations, key, loader, self._policy(ttl).checked(self._operations))

    def _policy(self, ttl: float) -> Policy:
        operations = self._operations
        has_locks = self._lock is not None and not operations.is_exact and not operations.is_primary
        return _LOADING._replace(ttl=ttl, store=self._store_loaded if has_locks else None)

    async def _store_loaded(self, lease: Lease, values: dict[bytes, tuple[bytes, int]]) -> None:
        """Store a loader's result if the key certainly has no value. A lease alone may win against a change."""
        (slot,) = values

        async def store(lock: Lock) -> bool:
            _, stored = await self._read(slot)
            is_free = stored is None or not isinstance(self._operations.value_of(stored), bytes)
            return bool(is_free and lock.left and await lease.store(values))

        try:
            await self._under_lock(slot, store)
        except PermissionDenied as fault:
            _log.warning("the result of get_or_set is not cached: %s", fault)

    async def _read(self, slot: bytes) -> tuple[bytes, bytes | None]:
        """Return the slot's header, and its stored bytes or None. Raises Unavailable for an uncertain miss."""
        outcome = await self._operations.read(slot)
        if type(outcome) is Found:
            return outcome.header, self._operations.bytes_of(slot, outcome)
        self._operations.check_miss(outcome, True)
        return header_of(outcome), None

    async def _under_lock(self, slot: bytes, work: _LockedWork) -> bool:
        operations = self._operations
        async with self._turns.setdefault((this_process(), slot), _Line()).turn(LINE_LOCK_TIMES_MAX * self._lock_s):
            name = b"changing " + blake2b(slot, digest_size=_HASH_BYTES).hexdigest().encode()
            lock = Lock(operations.with_settings(name=self._lock), name, self._lock_s, wait=2 * self._lock_s)
            await lock.acquire()
            # A write goes on if its caller is cancelled, so the release has to wait for it in a task of its own.
            changing = asyncio.create_task(_work_and_release(work, lock))
            self._changing.add(changing)
            changing.add_done_callback(self._changing.discard)
            try:
                await asyncio.wait([changing])
            except asyncio.CancelledError:
                changing.add_done_callback(_log_failure)
                raise
            return changing.result()

    async def _change_under(self, slot: bytes, changed: _EntryChanger, lock: Lock) -> bool:
        operations = self._operations
        for _ in range(CHANGE_TRIES):
            since_us = operations.cluster_us()
            header, stored = await self._read(slot)
            made = changed(b"", b"") if stored is None else changed(header, stored)
            if made is None:
                return False
            if not lock.left:
                break
            # The lock keeps other changes away, and the lease gives way to a `set` or `delete`.
            async with Lease(operations, {slot: header}, since_us) as lease:
                if await lease.store({slot: (made.value, made.expires_at_us)}):
                    _check_held(lock)
                    return True
        raise Unavailable("others kept writing the key, or the cluster is slow, and nothing was changed: try again")

    async def _compare_and_set(self, slot: bytes, changed: _EntryChanger) -> bool:
        last: list[Change | Exception | None] = [None]

        def changer(header: bytes, salted: bytes, cluster_us: int) -> Change | None:
            try:
                made = last[0] = changed(header, salted[SALT_BYTES:])
            except Exception as fault:  # noqa: BLE001 - the caller gets it, and the core must go on
                made, last[0] = None, fault
            return made

        outcome = await self._operations.compare_and_set(slot, Joining(changer))
        if isinstance(outcome, Failed):
            raise error_of(outcome)
        if isinstance(last[0], Exception):
            raise last[0]
        return last[0] is not None

    def _changed(self, change: Changer, ttl: float, renews: bool, header: bytes, stored: bytes) -> Change | None:
        """Apply `change` to an entry. `header` is empty if there is none."""
        operations = self._operations
        present = operations.value_of(stored) if header else None
        keeps_ttl = isinstance(present, bytes) and not renews
        data = change(present if isinstance(present, bytes) else None)
        if data is None:
            return None
        fresh_until_us = envelope.parse(stored).fresh_until_us
        expires_at_us = (fresh_until_us or header_expires_at(header)) if keeps_ttl else operations.expires_at(ttl)
        return Change(PUT, operations.encode(data), expires_at_us)
