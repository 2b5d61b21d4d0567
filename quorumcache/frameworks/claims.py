"""Lets one process at a time change a plain key, at the cost of one compare-and-set.

A *claim* is an exact key. It has its holder's random number, and the stamp of the entry that the holder will replace.
A caller that has found a later value may take the claim over, so the holder's write releases it. A caller that finds
no value cannot tell whether that write is still to come. For such callers, the holder also deletes its claims, in
batches.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from hashlib import blake2b
from typing import Final
from weakref import WeakValueDictionary

from quorumcache.core.client.exact.draft import Change, Creating
from quorumcache.core.client.outcome import Decided, Failed, Found, Outcome
from quorumcache.core.config.rights import DELETE_ROLE, WRITE
from quorumcache.core.model import DELETE, PUT, SALT_BYTES, header_expires_at, header_stamp, stamp_of
from quorumcache.driver.namespace.lease import header_of
from quorumcache.driver.namespace.operations import Operations
from quorumcache.driver.runtime.outcomes import error_of
from quorumcache.driver.runtime.requests import (
    ChangeSlot,
)
from quorumcache.errors import DeadlineExceeded, OutcomeUnknown, QueueFull, QuorumCacheError, Unavailable

#: So many callers of one process may line up for one key.
LINE_CALLERS_MAX: Final = 4096
#: Claims that have done their work are collected for this long, and then deleted together.
SPENT_CLAIMS_S: Final = 0.25
#: Earlier versions keep locks under the same keys. Their values lack the mark, so they are never taken over.
_CLAIM_PREFIX: Final = b"changing "
_CLAIM_MARK: Final = b"a claim "
_CLAIM_STAMP_AT: Final = len(_CLAIM_MARK) + 16

_log = logging.getLogger("quorumcache.frameworks")


def name_for(prefix: bytes, slot: bytes) -> bytes:
    """Return a key that stands for a slot of another namespace, without showing its key."""
    return prefix + blake2b(slot, digest_size=16).hexdigest().encode()


def claim_s(space: Operations) -> float:
    """Return how long a claim lasts: enough for a read and a write. Others wait for so long if its holder dies."""
    return (2 * space.configuration.op_time_us + 4 * space.configuration.max_skew_us) / 1e6


def may_claim(space: Operations) -> bool:
    """Return whether the client has the rights for claims in an exact namespace."""
    may, name = space.configuration.rights_table.may, space.namespace.encode()
    return all(may(space.writer or b"", role, name, _CLAIM_PREFIX) for role in (WRITE, DELETE_ROLE))


class Claim:
    """One call's claim on a key. `spent` are the holders in this process whose claims may be taken over."""

    def __init__(self, space: Operations, slot: bytes, spent: tuple[bytes, ...]) -> None:
        self._space = space
        self.slot = slot
        self.holder = _CLAIM_MARK + os.urandom(16)
        self._own = (self.holder, *spent)
        self._seen: Outcome | None = None
        self._end_us = 0
        #: Whether the claim may be stored.
        self.was_tried = False
        #: While this is set, a write of the key may still arrive, so the claim has to stay.
        self.is_writing = False
        #: Whether the key has a value that outlives the claim.
        self.is_released_by_value = False

    async def take(self, seen: Outcome) -> bool:
        """Claim the key as the read `seen` found it. Return False if another change may be under way."""
        space, header = self._space, header_of(seen)
        # An empty slot gets a stamp below the holder's write, but above any value that nodes have forgotten.
        empty_us = space.cluster_us() - space.configuration.max_skew_us - 1
        stamp = header_stamp(header) if header else stamp_of(empty_us, bytes(32), 0)
        life_us = space.lifetime_us(claim_s(space))

        def if_free(header: bytes, salted: bytes, cluster_us: int) -> Change | None:
            held = salted[SALT_BYTES:]
            is_free = not header or held.startswith(self._own) or _is_outdated(held, seen)
            return Change(PUT, self.holder + stamp, cluster_us + life_us) if is_free else None

        was_tried, self.was_tried = self.was_tried, True
        outcome = await space.compare_and_set(self.slot, Creating(if_free))
        if isinstance(outcome, Failed):
            error = error_of(outcome)
            if isinstance(error, OutcomeUnknown):
                raise Unavailable("nothing was changed, because too few nodes answered in time: try again")
            raise error
        if not isinstance(outcome, Decided):
            self.was_tried = was_tried
            return False
        self._seen, self._end_us = seen, header_expires_at(outcome.header) - 2 * space.configuration.max_skew_us
        return True

    @property
    def is_held(self) -> bool:
        """Whether the claim has not expired on any correct node's clock."""
        return self._space.cluster_us() < self._end_us

    def allows_write(self, now: Outcome) -> bool:
        """Return whether a read after `take` shows the key unchanged. The write has to follow then."""
        if type(now) is Found:
            is_same = type(self._seen) is Found and now.header == self._seen.header
        else:
            self._space.check_miss(now, strict=True)
            is_same = type(self._seen) is not Found
        self.is_writing |= is_same and self.is_held
        return is_same and self.is_held


def _is_outdated(held: bytes, seen: Outcome) -> bool:
    """Return whether a read has found a later value than the one that a stored claim is for."""
    return held.startswith(_CLAIM_MARK) and type(seen) is Found and header_stamp(seen.header) > held[_CLAIM_STAMP_AT:]


class _Line:
    """The callers of one process that change one key. They take turns, so that only one of them asks the nodes."""

    def __init__(self) -> None:
        self.first = asyncio.Lock()
        self.count = 0


class Claims:
    """The claims of one engine in the exact namespace `space`."""

    def __init__(self, space: Operations) -> None:
        self._space = space
        self.engine = space.engine
        self._lines: WeakValueDictionary[bytes, _Line] = WeakValueDictionary()
        #: The slot of a claim -> its holders in this process that have ended.
        self._spent: dict[bytes, tuple[bytes, ...]] = {}

    @asynccontextmanager
    async def turn(self, key_slot: bytes, wait_s: float) -> AsyncIterator[Claim]:
        """Wait for this process's earlier changes of a key, and yield a claim to `take`.

        Raises QueueFull, or DeadlineExceeded after `wait_s`.
        """
        slot = self._space.slot(name_for(_CLAIM_PREFIX, key_slot))
        line = self._lines.setdefault(slot, _Line())
        if line.count >= LINE_CALLERS_MAX:
            raise QueueFull(f"{line.count} calls wait to change this key: keep busy keys in an exact namespace")
        line.count += 1
        try:
            async with asyncio.timeout(wait_s):
                await line.first.acquire()
        except TimeoutError:
            raise too_busy(wait_s) from None
        finally:
            line.count -= 1
        claim = Claim(self._space, slot, self._spent.get(slot, ()))
        try:
            yield claim
        finally:
            line.first.release()
            if claim.was_tried and not claim.is_writing and not self.engine.closed:
                self._spent[slot] = (*self._spent.get(slot, ()), claim.holder)
                self.engine.chores.start(self, lambda _: self._delete_in_batches())
        if claim.was_tried and not claim.is_released_by_value:
            await self.delete_spent()  # The process may end before the next batch.

    async def delete_spent(self) -> None:
        """Delete the claims that have done their work. If that fails, they expire."""
        spent, self._spent = list(self._spent.items()), {}
        requests = [ChangeSlot(slot, partial(_deleted_if_of, holders), overtakes=False) for slot, holders in spent]
        try:
            await self._space.run_many(requests, is_write=True)
        except QuorumCacheError as error:
            _log.info("%d claims stay until they expire: %s", len(spent), error)

    async def _delete_in_batches(self) -> None:
        while self._spent:
            await asyncio.sleep(SPENT_CLAIMS_S)
            await self.delete_spent()


def _deleted_if_of(holders: tuple[bytes, ...], _header: bytes, salted: bytes, _cluster_us: int) -> Change | None:
    return Change(DELETE) if salted.startswith(holders, SALT_BYTES) else None


def too_busy(wait_s: float) -> DeadlineExceeded:
    """Return the error for a change that got no turn."""
    return DeadlineExceeded(
        f"other changes of this key took {wait_s:g} s, and nothing was changed: try again, or keep busy keys in an "
        "exact namespace"
    )
