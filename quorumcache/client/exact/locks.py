"""Locks between clients. A lock is a key of an exact namespace, with the holder's random number and a time to live."""

from __future__ import annotations

import asyncio
import math
import os
import random
import threading
from types import TracebackType
from typing import Final, Self

from quorumcache.client.namespace.operations import Operations
from quorumcache.client.runtime.outcomes import error_of
from quorumcache.client.values.durations import Duration, seconds_of
from quorumcache.client.values.envelope import escape
from quorumcache.client.values.keys import Key
from quorumcache.core.client.exact.draft import Change, Changer
from quorumcache.core.client.outcome import UNKNOWN, Decided, Failed, Unchanged
from quorumcache.core.model import DELETE, PUT, SALT_BYTES, header_stamp, stamp_time
from quorumcache.errors import InvalidValue, LockLost, Misuse, OutcomeUnknown, QuorumCacheError, Unavailable

#: The first and the longest pause before the next attempt, if another client has the key.
CONTENTION_PAUSE_S: Final = 0.005
CONTENTION_PAUSE_S_MAX: Final = 0.5
#: A lock is renewed after a third of its remaining time, but not sooner than `_RENEW_S_MIN`.
_RENEW_PART: Final = 3
_RENEW_S_MIN: Final = 0.05
_HOLDER_BYTES: Final = 16
#: `acquire` gives up after so many unknown outcomes in a row.
_UNKNOWN_MAX: Final = 3


class Lock:
    """A lock that at most one client holds. It ends when its time is over, whatever the holder's own clock says.

    `token`: the fencing token, 0 while the lock is not held. It rises with each renewal, so read it when you need it.
    `left`: for how many seconds the lock is certainly still held.
    """

    def __init__(
        self, operations: Operations, key: Key, ttl: Duration, wait: Duration | None = None, *, renew: bool = False
    ) -> None:
        """Internal: use `Client.lock`."""
        self._operations = operations
        self._key = key
        self._ttl = ttl_s = _lock_s(ttl)
        self._wait = None if wait is None else seconds_of(wait, "wait", or_zero=True)
        self._renew = renew
        self._holder = os.urandom(_HOLDER_BYTES)
        self._expires_at_us = 0
        self._is_busy = False
        self._is_taken = False  # True from `acquire` to `release`, even if the lock has expired.
        self._renewal: asyncio.Task[None] | None = None
        #: The owner, if a blocking client takes the lock. Otherwise the current task is the owner.
        self.thread: threading.Thread | None = None
        self._owner: object = None
        self.token = 0
        skew_s = 2 * operations.configuration.max_skew_us / 1e6
        if ttl_s <= skew_s:
            raise InvalidValue(
                f"a lock for {ttl_s:g} s is too short: its ttl has to be longer than {skew_s:g} s, because the "
                "cluster's clocks may differ"
            )

    async def acquire(self) -> int:
        """Wait for the lock, take it, and return the fencing token. If the call is cancelled, the lock is released.

        - Raises Unavailable if `wait` ends first.
        - Raises OutcomeUnknown after three unconfirmed attempts, or if `wait` ends after one. This object may then hold
          the lock until its `ttl` ends. Another `acquire` takes it over.
        - Raises Misuse if this object or this task already holds the lock.
        """
        if self._is_busy or self.left:
            raise Misuse("this Lock object is held, or about to be: each task needs one of its own")
        self._is_busy = True
        try:
            return await self._acquire()
        except asyncio.CancelledError:
            self._give_up()
            raise
        finally:
            self._is_busy = False

    async def _acquire(self) -> int:
        operations = self._operations
        slot = operations.exact_slot(self._key)
        await operations.open()
        self._owner = self.thread or asyncio.current_task()
        held = operations.connection.locks.get(slot)
        if held is not None and held.is_held_by(self._owner) and self._wait != 0:
            who = "thread" if self.thread else "task"
            raise Misuse(f"this {who} holds the lock already, and would wait for itself: release it first")
        loop = asyncio.get_running_loop()
        end_s = None if self._wait is None else loop.time() + self._wait
        pause_s = CONTENTION_PAUSE_S
        unknown: Failed | None = None  # Set while an unconfirmed attempt may have taken the lock.
        tries = 0
        while True:
            expires_at_us = await operations.expiry(self._ttl)
            outcome = await operations.compare_and_set(slot, _taken(escape(self._holder), expires_at_us))
            if isinstance(outcome, Decided):
                self._expires_at_us = expires_at_us
                self.token = stamp_time(header_stamp(outcome.header))
                if self.left:
                    self._is_taken = True
                    operations.connection.locks[slot] = self
                    if self._renew:
                        self._renewal = loop.create_task(self._keep(), name="renewing a lock")
                    return self.token
                # The attempt took so long that the lock may have expired already.
            elif isinstance(outcome, Unchanged):
                unknown, tries = None, 0
            else:
                assert isinstance(outcome, Failed)
                if outcome.kind != UNKNOWN or tries + 1 >= _UNKNOWN_MAX:
                    raise error_of(unknown or outcome)
                unknown, tries = outcome, tries + 1
            if end_s is not None and loop.time() + pause_s > end_s:
                if unknown is not None:
                    raise error_of(unknown)
                raise Unavailable(f"others held the lock during all of the {self._wait:g} s of waiting")
            await asyncio.sleep(random.uniform(pause_s / 2, pause_s))
            pause_s = min(2 * pause_s, CONTENTION_PAUSE_S_MAX)

    def _give_up(self) -> None:
        """Queue a release behind the cancelled attempt, which may still take the lock."""
        engine = self._operations.engine
        if not engine.closed and engine.window.take():
            slot = self._operations.exact_slot(self._key)
            engine.core.exact(slot, self._if_mine(Change(DELETE)), engine.loop.create_future())
            engine.kick()

    async def _keep(self) -> None:
        """Extend the lock until it is released, or lost."""
        while True:
            await asyncio.sleep(max(self.left / _RENEW_PART, _RENEW_S_MIN))
            try:
                await self._extend(self._ttl)
            except (Unavailable, OutcomeUnknown):
                continue  # If the lock expires meanwhile, the next attempt raises LockLost.
            except QuorumCacheError:
                return  # The `with` statement raises an error at its end.

    async def extend(self, ttl: Duration | None = None) -> int:
        """Hold the lock for `ttl` from now on, and return the new token.

        The default is the lock's original `ttl`. Raises LockLost if the lock is no longer held.
        """
        try:
            return await self._extend(self._ttl if ttl is None else _lock_s(ttl))
        except LockLost:
            self._is_taken = False  # The caller gets LockLost here, so the `with` statement need not raise it again.
            raise

    async def _extend(self, ttl_s: float) -> int:
        operations, expires_at_us = self._operations, await self._operations.expiry(ttl_s)
        # Until the outcome is known, assume that the lock ends at the old or the new expiry, whichever comes first.
        self._expires_at_us = min(self._expires_at_us, expires_at_us)
        outcome = await operations.compare_and_set(
            operations.exact_slot(self._key), self._if_mine(Change(PUT, escape(self._holder), expires_at_us))
        )
        if isinstance(outcome, Decided):
            self._expires_at_us = expires_at_us
            self.token = stamp_time(header_stamp(outcome.header))
            return self.token
        if isinstance(outcome, Unchanged):
            self.token = 0
            raise LockLost("the lock is not held any more: its time was over, or it was released")
        raise error_of(outcome)

    async def release(self) -> bool:
        """Give the lock up. Returns False if it was lost before."""
        operations, self.token, self._is_taken = self._operations, 0, False
        if self._renewal is not None:
            self._renewal.cancel()
            self._renewal = None
        outcome = await operations.compare_and_set(operations.exact_slot(self._key), self._if_mine(Change(DELETE)))
        if isinstance(outcome, Decided | Unchanged):
            return isinstance(outcome, Decided)
        raise error_of(outcome)

    def _if_mine(self, change: Change) -> Changer:
        mine = escape(self._holder)
        return lambda header, salted, cluster_us: change if header and salted[SALT_BYTES:] == mine else None

    @property
    def left(self) -> float:
        """The seconds until the lock can expire on the fastest correct node's clock, or 0 if it may be lost."""
        if not self.token:
            return 0.0
        skew_us = 2 * self._operations.configuration.max_skew_us
        return max(0.0, (self._expires_at_us - skew_us - self._operations.cluster_us()) / 1e6)

    def is_held_by(self, owner: object) -> bool:
        """Return whether this task or thread holds the lock."""
        return self._owner is owner and self.left > 0

    async def __aenter__(self) -> Self:
        await self.acquire()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        if not self._is_taken:
            return  # The block released the lock itself, or learned from `extend` that it is lost.
        try:
            if not await self.release():
                raise LockLost(
                    f"the lock was lost before the block ended, so others may have worked at the same time: check what "
                    f"the block did, and give the lock more than {self._ttl:g} s, or renew=True"
                )
        except QuorumCacheError as error:
            if value is None:
                raise
            value.add_note(f"The lock around it ended with {type(error).__name__}: {error}")


def _lock_s(ttl: Duration) -> float:
    """Return the seconds for which a lock is held. Raises InvalidValue for a lock without an end."""
    ttl_s = seconds_of(ttl, "ttl")
    if ttl_s == math.inf:
        raise InvalidValue("a lock without an end would stay if its holder dies: give it a ttl")
    return ttl_s


def _taken(data: bytes, expires_at_us: int) -> Changer:
    """Return a `Changer` that takes the lock if it is free, or if an earlier attempt stored the same `data`."""

    def change(header: bytes, salted: bytes, cluster_us: int) -> Change | None:
        return None if header and salted[SALT_BYTES:] != data else Change(PUT, data, expires_at_us)

    return change
