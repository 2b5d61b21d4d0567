"""Reads a value, and runs its loader if the cache has none.

One loader runs for a key at a time. It runs again before the value expires, so that few callers wait. If it fails,
callers can get the expired value for a while. Its result is stored only if nobody has written the key meanwhile.
"""

from __future__ import annotations

import asyncio
import inspect
import math
import random
import time
from collections.abc import Awaitable, Callable
from functools import partial
from numbers import Real
from typing import Any, Final, Literal, NamedTuple

from quorumcache.client.loaders.loader_lock import check_lock, lock_or_value, release_or_expire
from quorumcache.client.loaders.results import ValidResult
from quorumcache.client.loaders.run import BlockingLoader, LoaderRun
from quorumcache.client.loaders.run import Loader as Loader
from quorumcache.client.loaders.time_limits import is_time_limit
from quorumcache.core.client.outcome import Found
from quorumcache.driver.namespace import scoped
from quorumcache.driver.namespace.encoding import is_stand_in
from quorumcache.driver.namespace.lease import Lease, header_of, time_of
from quorumcache.driver.namespace.operations import Operations
from quorumcache.driver.namespace.scope import outside_scopes, settle
from quorumcache.driver.runtime.single_flight import Abandoned, SharedCall
from quorumcache.driver.values import envelope
from quorumcache.driver.values.arguments import Duration, Key, seconds_of
from quorumcache.driver.values.interrupts import is_interrupt
from quorumcache.errors import (
    DeadlineExceeded,
    Misuse,
    OutcomeUnknown,
    Unavailable,
)

CACHE_TIMEOUT_S: Final = 2.0


class Policy(NamedTuple):
    """The options of `Client.get_or_set`, with times in seconds."""

    ttl: float | None
    eagerness: float
    stale: float
    timeout: float | None
    cache_timeout: float
    on_unavailable: Literal["load", "raise"]
    #: The namespace for the lock between processes, or None for no lock.
    lock: str | None
    lock_ttl: float
    #: Whether a result of None is stored. If not, each call runs the loader again.
    keep_none: bool
    #: Whether the loader may outlive its caller.
    background: bool = False
    #: Whether callers wait until the result is stored, for up to about `cache_timeout`.
    waits_for_store: bool = False
    #: Called instead of `Lease.store`, if the write needs more than the lease.
    store: Callable[[Lease, dict[bytes, tuple[bytes, int]]], Awaitable[object]] | None = None

    def checked(self, operations: Operations) -> Policy:
        """Return the policy with the default time to live filled in. Raises Misuse if it does not fit the client."""
        ttl = self.ttl
        if ttl is None and operations.settings.ttl is not None:
            ttl = seconds_of(operations.settings.ttl, "ttl")
        if self.stale and ttl in (None, math.inf):
            raise Misuse("stale=... needs a ttl, because a value without a ttl never expires")
        operations.lifetime_us(ttl)
        operations.lifetime_us(None if ttl is None else ttl + self.stale)
        if self.lock is not None and operations.knows_cluster:
            check_lock(operations, self.lock, self.lock_ttl)
        if operations.knows_cluster and operations.writer is None:
            raise Misuse("this client has no writer's key, so it cannot store loaded values: give it key=...")
        return self._replace(ttl=ttl)


def policy_of(
    ttl: Duration | None,
    eagerness: float,
    stale: Duration,
    timeout: Duration | None,
    cache_timeout: Duration,
    on_unavailable: Literal["load", "raise"],
    lock: str | None,
    lock_ttl: Duration,
    keep_none: bool,
    background: bool = False,
) -> Policy:
    """Return the policy for these arguments of `Client.get_or_set`. Raises Misuse for an invalid argument."""
    given: object = eagerness
    if not isinstance(given, Real) or not eagerness >= 0:
        raise Misuse(f"eagerness is {eagerness!r}; it has to be a number of 0 or more")
    if on_unavailable not in ("load", "raise"):
        raise Misuse(f"on_unavailable is {on_unavailable!r}; it has to be 'load' or 'raise'")
    return Policy(
        ttl=None if ttl is None else seconds_of(ttl, "ttl"),
        eagerness=eagerness,
        stale=seconds_of(stale, "stale", or_zero=True),
        timeout=None if timeout is None else seconds_of(timeout, "timeout"),
        cache_timeout=seconds_of(cache_timeout, "cache_timeout"),
        on_unavailable=on_unavailable,
        lock=lock,
        lock_ttl=seconds_of(lock_ttl, "lock_ttl"),
        keep_none=keep_none,
        background=background,
    )


class Cached(NamedTuple):
    """A value from the cache, and its serialized `data`. For the value None, `data` is None too."""

    value: Any
    data: bytes | None
    #: An expired value is returned only if the loader fails, or runs in the background.
    is_expired: bool
    #: The loader should run again.
    is_due: bool


class _Unstorable(Exception):
    """Carries a result that the serializer refuses. Only the run's own caller gets it, because it cannot be copied."""

    def __init__(self, value: Any) -> None:
        self.value = value


async def get_or_set(
    operations: Operations,
    key: Key,
    loader: Loader | BlockingLoader,
    policy: Policy,
    read: tuple[Cached | None, bytes] | None = None,
) -> Any:
    """Do the work of `Client.get_or_set`. `policy` comes from `Policy.checked`.

    `read`: the result of `read_cached`, if the caller has just called that.
    """
    check_loader(loader)
    slot = operations.slot_or_stand_in(key)
    caller: _Caller | None = None
    cached: Cached | None = None
    try:
        async with asyncio.timeout(policy.timeout) as deadline:
            cached, seen = read or await read_cached(operations, slot, policy)
            if cached is not None and not cached.is_due:
                return cached.value
            await settle(operations)
            with outside_scopes():  # A result that came from a scope's older reads would outlast the scope.
                caller = _Caller(operations, slot, loader, policy)
                if cached is not None and not caller.has_to_wait(cached, seen):
                    return cached.value
                return await caller.fresh_value(seen)
    except Exception as error:
        is_late = isinstance(error, TimeoutError) and deadline.expired()
        if cached is not None and caller and caller.call and _may_hide(error):
            hidden = DeadlineExceeded(f"the loader took longer than {policy.timeout:g} s") if is_late else error
            operations.connection.loader_limit.note_hidden(caller.call, hidden)
            return cached.value
        if not is_late:
            raise
        raise DeadlineExceeded(f"no value of {key!r} within {policy.timeout:g} s: the loader takes longer") from None


def _may_hide(error: Exception) -> bool:
    return not isinstance(error, Misuse | Abandoned) and not is_time_limit(error)


class _Caller:
    """One call of `get_or_set`. It begins a run of its loader, or joins that of another caller."""

    def __init__(self, operations: Operations, slot: bytes, loader: Loader | BlockingLoader, policy: Policy) -> None:
        self._operations, self._slot, self._loader, self._policy = operations, slot, loader, policy
        #: The last run that this caller has begun or joined.
        self.call: SharedCall[bytes | None] | None = None

    def has_to_wait(self, due: Cached, seen: bytes) -> bool:
        """Return whether the caller needs a fresher value than `due`. If not, see to it that a run renews the value."""
        is_running, limit = self._running(seen) is not None, self._operations.connection.loader_limit
        if not self._policy.background:
            return due.is_expired or not is_running
        if not is_running and limit.has_background_room:
            self._begin(self._slot, partial(self._refresh, seen)).call.hold()
        elif not is_running:
            limit.run_counts["refreshes_skipped"] += 1
        return False

    async def fresh_value(self, seen: bytes) -> Any:
        """Return the result of a run. If another caller's run is abandoned, go on with the next one."""
        operations = self._operations
        loads, is_shared = operations.engine.loads, True
        while is_shared and (call := self._running(seen)) is not None:
            self.call = call
            try:
                return _value_of(operations, await loads.join(call))
            except Abandoned:
                # The newest waiter goes first. The oldest has the least time left, so each run would be abandoned.
                if call.waiting:
                    await asyncio.sleep(0)
            except _Unstorable:
                is_shared = False
        run = self._begin(self._slot if is_shared else self, partial(self._work, seen))
        run.call.is_overtaken = not is_shared  # It would not hear of this client's writes.
        try:
            return _value_of(operations, await run.wait())
        except _Unstorable as unstorable:
            return unstorable.value

    def _running(self, seen: bytes) -> SharedCall[bytes | None] | None:
        loads = self._operations.engine.loads
        loads.overtake_older(self._slot, time_of(seen))
        return loads.running(self._slot)

    def _begin(self, key: object, work: Callable[[LoaderRun], Awaitable[bytes | None]]) -> LoaderRun:
        run = LoaderRun(self._operations, key, self._loader, work)
        self.call = run.call
        if self._policy.background and self._operations.connection.loader_limit.has_background_room:
            run.detach(self._policy.timeout)
        return run

    def _work(self, seen: bytes, run: LoaderRun) -> Awaitable[bytes | None]:
        load = _load_and_store if self._policy.lock is None else _load_with_lock
        return load(self._operations, self._slot, seen, run, self._policy)

    async def _refresh(self, seen: bytes, run: LoaderRun) -> bytes | None:
        try:
            return await self._work(seen, run)
        except Exception as error:
            if not isinstance(error, _Unstorable):
                self._operations.connection.loader_limit.note_hidden(run.call, error)
            raise


def _value_of(operations: Operations, data: bytes | None) -> Any:
    return None if data is None else operations.serializer.loads(data)


def check_loader(loader: object) -> None:
    """Raise Misuse unless this is a function."""
    if callable(loader) or isinstance(loader, BlockingLoader):
        return
    if inspect.iscoroutine(loader):
        loader.close()
        raise Misuse("the loader was called already: give the function itself, as lambda: load(7)")
    raise Misuse(f"a loader of type {type(loader).__name__}: give a function that returns the value, as lambda: value")


async def read_cached(operations: Operations, slot: bytes, policy: Policy) -> tuple[Cached | None, bytes]:
    """Return the cached value of `slot`, or None for a miss or an outage, and the header that the read found."""
    try:
        async with operations.limit(policy.cache_timeout):
            if is_stand_in(slot):
                await operations.open()
                raise Unavailable("nothing was sent, because the agent has only just started: try again")
            outcome = await scoped.read_for_loader(operations, slot)
        outcome = await operations.whole(slot, outcome)
        if type(outcome) is not Found:
            operations.check_miss(outcome)
            return None, header_of(outcome)
    except (Unavailable, TimeoutError) as fault:
        operations.connection.loader_limit.note_outage()
        if policy.on_unavailable == "raise":
            if isinstance(fault, TimeoutError):
                raise DeadlineExceeded(f"the cache did not answer within {policy.cache_timeout:g} s") from None
            raise
        return None, b""
    return _cached_in(operations, slot, outcome, policy), outcome.header


def _cached_in(operations: Operations, slot: bytes, outcome: Found, policy: Policy) -> Cached | None:
    """Return the value that a read found. Return None if it cannot be used, so that the loader's value replaces it."""
    held = None
    try:
        value = _value_of(operations, (held := operations.present(slot, outcome)).value())
    except Exception as fault:  # The application's serializer may raise anything.
        if is_interrupt(fault) or (held and held.kind is envelope.Kind.COLLECTION):
            raise
        return None
    if held.kind is envelope.Kind.DELETING or (held.data is None and not policy.keep_none):
        return None
    if operations.left_s(held.ends_us) is None:
        return Cached(value, held.data, is_expired=True, is_due=True) if policy.stale else None
    is_due = envelope.is_due(operations.cluster_us(), held.ends_us, held.compute_us, policy.eagerness, random.random())
    return Cached(value, held.data, is_expired=False, is_due=is_due)


def _serialized(operations: Operations, run: LoaderRun, result: Any) -> bytes | None:
    if type(result) is not ValidResult:
        return None if result is None else operations.serialize_any_size(result)
    try:
        return operations.serialize_any_size(result.value)
    except Misuse as refusal:
        operations.connection.loader_limit.note_hidden(run.call, refusal)
        raise _Unstorable(result.value) from None


async def _load_with_lock(
    operations: Operations, slot: bytes, seen: bytes, run: LoaderRun, policy: Policy
) -> bytes | None:
    """Do `_load_and_store` under the lock between processes, unless another process stores the value first."""
    assert policy.lock is not None

    async def look() -> Cached | None:
        nonlocal seen
        run.call.seen_us = time_of(seen)  # A caller that has seen a later entry must not get the result of this read.
        cached, seen = await read_cached(operations, slot, policy)
        return None if cached is None or cached.is_due else cached

    lock, found = await lock_or_value(operations, slot, policy.lock, policy.lock_ttl, look)
    if found is not None:
        return found.data
    try:
        return await _load_and_store(operations, slot, seen, run, policy)
    finally:
        if lock is not None:
            await release_or_expire(lock)


async def _load_and_store(
    operations: Operations, slot: bytes, seen: bytes, run: LoaderRun, policy: Policy
) -> bytes | None:
    """Run the loader, store its value, and return the serialized value. Raises InvalidValue if the serializer refuses
    it.

    `seen` is the header that the last read found. Each caller decodes its own copy of the value, so the first call
    returns the same as later calls.
    """
    call = run.call
    call.seen_us = time_of(seen)
    async with Lease(operations, {slot: seen}) as lease:
        async with operations.connection.loader_limit.admit(call.turn):
            start_s = time.monotonic()
            value = await run.load()
        compute_us = round((time.monotonic() - start_s) * 1e6)
        data = _serialized(operations, run, value)
        # Store nothing without a connection: the expiry needs the cluster time, which the client learns from the nodes.
        if call.is_overtaken or not operations.engine.is_open or (data is None and not policy.keep_none):
            return data
        stored = envelope.wrap(data, compute_us, operations.expires_at(policy.ttl))
        is_large = operations.is_large(stored)
        if len(stored) > (operations.whole_bytes_max + envelope.BYTES if is_large else operations.value_bytes_max):
            operations.connection.counts["results_too_large"] += 1
            return data
        expires_at_us = 0 if policy.ttl is None else operations.expires_at(policy.ttl + policy.stale)
        limit_s = None if is_large else policy.cache_timeout + lease.floor_wait_s
        storing = _store(lease, {slot: (stored, expires_at_us)}, policy, limit_s)
        # A program that does not wait for a large value might end before the last page every time.
        await (storing if is_large or policy.waits_for_store else call.answer_when(data, storing))
    return data


async def _store(lease: Lease, values: dict[bytes, tuple[bytes, int]], policy: Policy, limit_s: float | None) -> None:
    try:
        async with asyncio.timeout(limit_s):
            await (policy.store or Lease.store)(lease, values)
    except (Unavailable, OutcomeUnknown, TimeoutError):
        pass  # The value is served; the next call tries again.
