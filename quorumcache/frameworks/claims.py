"""Lets one process at a time change a plain key, at the cost of one compare-and-set.

A *claim* is an exact key. It has its holder's random number, and the stamp of the entry that the holder will replace.
A caller that has found a later entry may take the claim over, so the holder's write releases it. That entry may be
expired or a tombstone, but nodes soon forget those. A caller that finds no entry may take over the claim of a delete,
but only if it saw that claim before its read. With other claims, it cannot tell whether the holder's write is still to
come. So the holder also deletes its claims, in batches.
"""

from __future__ import annotations

import asyncio
import logging
import math
import os
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from hashlib import blake2b
from typing import Final, NamedTuple
from weakref import WeakValueDictionary

from quorumcache.core.client.exact.draft import Creating, Replacement, Swap
from quorumcache.core.client.outcome import Decided, Failed, Found, Missed, Outcome
from quorumcache.core.config.rights import CLAIM_PREFIX, DELETE_ROLE, READ, WRITE
from quorumcache.core.model import DELETE, PUT, SALT_BYTES, header_expires_at, header_stamp, stamp_of
from quorumcache.driver.namespace.lease import header_of
from quorumcache.driver.namespace.operations import Operations
from quorumcache.driver.runtime.clock import now_us
from quorumcache.driver.runtime.outcomes import error_of
from quorumcache.driver.runtime.requests import (
    ChangeSlot,
    ReadEntry,
    Request,
)
from quorumcache.errors import DeadlineExceeded, OutcomeUnknown, QueueFull, QuorumCacheError, Unavailable

#: So many callers of one process may queue for one key.
QUEUED_CALLERS_MAX: Final = 4096
#: A claim that has done its work is deleted after this time, together with others. If its change took longer, it stays
#: for that long, within the second limit. Meanwhile the process's next change of the key can build on it.
SPENT_CLAIMS_S: Final = 0.25
SPENT_CLAIMS_S_MAX: Final = 1.0
#: Earlier versions keep locks under the same keys. Their values lack the mark, so they are never taken over.
_CLAIM_MARK: Final = b"a claim "
_CLAIM_STAMP_AT: Final = len(_CLAIM_MARK) + 16
#: Earlier versions take the rest of this for a part of the random number.
_DELETE_MARK: Final = _CLAIM_MARK + b"deletes"

_log = logging.getLogger("quorumcache.frameworks")


def name_for(prefix: bytes, slot: bytes) -> bytes:
    """Return a key that stands for a slot of another namespace, without showing its key."""
    return prefix + blake2b(slot, digest_size=16).hexdigest().encode()


def claim_s(space: Operations) -> float:
    """Return how long a claim lasts: enough for a read and a write. Others wait for so long if its holder dies."""
    return (2 * space.configuration.op_time_us + 4 * space.configuration.max_skew_us) / 1e6


def may_claim(space: Operations) -> bool:
    """Return whether the client has the rights for claims in an exact namespace."""
    may = space.configuration.rights_table.may
    name = space.namespace.encode()
    return all(may(space.writer or b"", role, name, CLAIM_PREFIX) for role in (READ, WRITE, DELETE_ROLE))


class _Spent(NamedTuple):
    """The claims on one key whose holders in this process have ended."""

    holders: tuple[bytes, ...] = ()
    due_s: float = math.inf
    #: The header of the last claim, and the stamp of the value that its holder wrote. Both may be empty.
    header: bytes = b""
    written: bytes = b""


class Claim:
    """One call's claim on the key in `key_slot`. It may take the `spent` claims over."""

    def __init__(self, space: Operations, slot: bytes, key_slot: bytes, spent: _Spent, *, deletes: bool) -> None:
        self._space = space
        self.slot = slot
        self._key_slot = key_slot
        self._deletes = deletes
        mark = _DELETE_MARK if deletes else _CLAIM_MARK
        self.holder = mark + os.urandom(_CLAIM_STAMP_AT - len(mark))
        self._own = (self.holder, *spent.holders)
        self._spent = spent
        #: The stamp of the value that the claim is for, or None if it is for a key without a value.
        self._seen: bytes | None = None
        #: The header of a delete's claim that was there before the last read of the key.
        self._earlier_delete = b""
        self._read_at_us = 0
        #: The cluster time just before the last `read`. Any write of the key since then may have released the claim.
        self.since_us = 0
        #: The stamp that `take` has put into the claim. An entry with a later one releases the claim.
        self.stamp = b""
        #: The claim's own header, once it is taken.
        self.header = b""
        #: A read of the key that counts as made under the claim, if `take` has made one.
        self.checked: Outcome | None = None
        #: Returns False if this process is deleting an earlier claim, which would make a swap fail.
        self.may_swap: Callable[[], bool] = lambda: True
        #: Whether the claim may be stored.
        self.was_tried = False
        #: While this is set, a write of the key may still arrive, so the claim has to stay.
        self.is_writing = False
        #: Whether the holder's write may be too old to release the claim.
        self.outlasts_write = False
        #: Whether the holder has changed the key, and the stamp of its value if that is known.
        self.has_written, self.written = False, b""

    async def read(self, cache: Operations) -> tuple[Outcome, Outcome]:
        """Return the outcomes of reads of the key and of its claim, for `take`."""
        self._read_at_us, self.since_us = now_us(), cache.cluster_us()
        seen, held = await cache.read_many([self._key_slot, self.slot])
        is_others_delete = type(held) is Found and _is_of_other_delete(held.salted[SALT_BYTES:], self._own)
        if is_others_delete and type(seen) is Missed and header_of(held) != self._earlier_delete:
            # This miss may be older than the value that the holder deletes. The next one is not.
            self._earlier_delete = header_of(held)
            seen = await cache.read(self._key_slot)
        return seen, held

    async def take(self, seen: Outcome, held: Outcome | None = None) -> bool:
        """Claim the key as the read `seen` found it. Return False if another change may be under way.

        `held` is the outcome for the claim from the same `read`. With it, the compare-and-set needs no read of its own.
        """
        space = self._space
        header = header_of(seen)
        # An empty slot gets a stamp below the holder's write, but above any value that nodes have forgotten.
        empty_us = self.since_us - space.configuration.max_skew_us - 1
        stamp = header_stamp(header) if header else stamp_of(empty_us, bytes(32), 0)
        self.stamp = stamp
        self._seen = stamp if type(seen) is Found else None

        def is_free(header: bytes, salted: bytes) -> bool:
            value = salted[SALT_BYTES:]
            has_deleted = type(seen) is Missed and header == self._earlier_delete
            return not header or has_deleted or value.startswith(self._own) or _is_outdated(value, seen)

        def if_free(header: bytes, salted: bytes, cluster_us: int) -> Replacement | None:
            return self._change(stamp, cluster_us) if is_free(header, salted) else None

        looks_free = type(held) is Missed or (type(held) is Found and is_free(held.header, held.salted))
        if held is not None and looks_free and self.may_swap():
            return await self._swap(header_of(held), stamp)
        was_tried = self.was_tried
        self.was_tried = True
        self.checked = None
        return self._is_taken(await space.compare_and_set(self.slot, Creating(if_free)), was_tried)

    async def take_after_own_write(self) -> bool:
        """Do `take` without a read, for the value that this process has just written under a claim, if any."""
        self._seen, self._read_at_us = self._spent.written, now_us()
        return bool(self._seen) and await self._swap(self._spent.header, self._seen)

    async def _swap(self, header: bytes, stamp: bytes) -> bool:
        """Replace the free claim with `header`. A delete reads its key meanwhile.

        If the swap succeeds, nobody has held the claim since before that read. So it counts as made under the claim.
        """
        space, was_tried, self.was_tried = self._space, self.was_tried, True
        swap = ChangeSlot(self.slot, Swap(header, self._change(stamp, space.cluster_us())), overtakes=False)
        requests: list[Request] = [swap, ReadEntry(self._key_slot)] if self._deletes else [swap]
        outcome, *read = await space.run_many(requests, is_write=True)
        # After op_time, another claim may have come, gone and been forgotten.
        is_gapless = now_us() - self._read_at_us < space.configuration.op_time_us // 2
        self.checked = read[0] if read and is_gapless else None
        return self._is_taken(outcome, was_tried)

    def _change(self, stamp: bytes, cluster_us: int) -> Replacement:
        return Replacement(PUT, self.holder + stamp, cluster_us + self._space.lifetime_us(claim_s(self._space)))

    def _is_taken(self, outcome: Outcome, was_tried: bool) -> bool:
        if isinstance(outcome, Failed):
            error = error_of(outcome)
            if isinstance(error, OutcomeUnknown):
                raise Unavailable("nothing was changed, because too few nodes answered in time: try again")
            raise error
        if not isinstance(outcome, Decided):
            self.was_tried = was_tried
            return False
        self.header = outcome.header
        return True

    @property
    def is_for_value(self) -> bool:
        """Whether the key had a value when it was claimed."""
        return self._seen is not None

    @property
    def is_held(self) -> bool:
        """Whether the claim has not expired on any correct node's clock."""
        skew_us = 2 * self._space.configuration.max_skew_us
        return bool(self.header) and self._space.cluster_us() < header_expires_at(self.header) - skew_us

    def allows_write(self, now: Outcome) -> bool:
        """Return whether a read under the claim shows the key unchanged. The write has to follow then."""
        if type(now) is not Found:
            self._space.check_miss(now, strict=True)
        is_same = self._seen == (header_stamp(now.header) if type(now) is Found else None)
        self.is_writing |= is_same and self.is_held
        return is_same and self.is_held


def _is_outdated(held: bytes, seen: Outcome) -> bool:
    """Return whether a read has found a later entry than the one that a stored claim is for."""
    header = header_of(seen)
    return held.startswith(_CLAIM_MARK) and bool(header) and header_stamp(header) > held[_CLAIM_STAMP_AT:]


def _is_of_other_delete(held: bytes, own: tuple[bytes, ...]) -> bool:
    return held.startswith(_DELETE_MARK) and not held.startswith(own)


class _KeyQueue:
    """The callers of one process that change one key. They take turns, so that only one of them asks the nodes."""

    def __init__(self) -> None:
        self.first = asyncio.Lock()
        self.count = 0


class Claims:
    """The claims of one engine in the exact namespace `space`."""

    def __init__(self, space: Operations) -> None:
        self._space = space
        self.engine = space.engine
        self._queues: WeakValueDictionary[bytes, _KeyQueue] = WeakValueDictionary()
        #: The claims that wait for their deletion, and the holders of those that are being deleted, by slot.
        self._spent: dict[bytes, _Spent] = {}
        self._deleting: dict[bytes, tuple[bytes, ...]] = {}
        #: Whether each call deletes its claim before it returns, because the process is exiting.
        self.is_exiting = False

    @asynccontextmanager
    async def turn(self, key_slot: bytes, wait_s: float, *, deletes: bool = False) -> AsyncIterator[Claim]:
        """Wait for this process's earlier changes of a key, and yield a claim to `take`.

        Raises QueueFull, or DeadlineExceeded after `wait_s`.
        """
        slot = self._space.slot(name_for(CLAIM_PREFIX, key_slot))
        queue = self._queues.setdefault(slot, _KeyQueue())
        if queue.count >= QUEUED_CALLERS_MAX:
            raise QueueFull(f"{queue.count} calls wait to change this key: keep busy keys in an exact namespace")
        queue.count += 1
        try:
            async with asyncio.timeout(wait_s):
                await queue.first.acquire()
        except TimeoutError:
            raise too_busy(wait_s) from None
        finally:
            queue.count -= 1
        spent = self._spent.get(slot, _Spent(self._deleting.get(slot, ())))
        began_s = time.monotonic()
        if deletes and spent.written:
            del self._spent[slot]  # The delete replaces that claim at once.
        is_deleting = slot in self._deleting
        claim = Claim(self._space, slot, key_slot, spent, deletes=deletes)
        claim.may_swap = lambda: not is_deleting and slot not in self._deleting
        try:
            yield claim
        finally:
            queue.first.release()
            if claim.was_tried and not claim.is_writing and not self.engine.closed:
                self._note_spent(claim, spent, began_s)
        is_released = claim.has_written and not claim.outlasts_write
        if claim.was_tried and (self.is_exiting or not is_released):
            await self.delete_spent()

    def _note_spent(self, claim: Claim, before: _Spent, began_s: float) -> None:
        now_s = time.monotonic()
        waiting = self._spent.get(claim.slot, _Spent())
        due_s = now_s + max(SPENT_CLAIMS_S, min(now_s - began_s, SPENT_CLAIMS_S_MAX))
        # A claim that was taken has replaced all earlier ones.
        holders = (claim.holder,) if claim.header else (*before.holders, claim.holder)
        due_s = due_s if claim.has_written else min(due_s, waiting.due_s)
        self._spent[claim.slot] = _Spent(holders, due_s, claim.header, claim.written)
        self.engine.chores.start(self, lambda _: self._delete_in_batches())

    async def delete_spent(self, until_s: float = math.inf) -> None:
        """Delete the claims that have done their work, and are due by `until_s`. If that fails, they expire."""
        due = {slot: each.holders for slot, each in self._spent.items() if each.due_s <= until_s}
        for slot in due:
            del self._spent[slot]
        requests = [ChangeSlot(slot, partial(_deleted_if_of, each), overtakes=False) for slot, each in due.items()]
        self._deleting |= due
        try:
            await self._space.run_many(requests, is_write=True)
        except QuorumCacheError as error:
            _log.info("%d claims stay until they expire: %s", len(due), error)
        finally:
            self._deleting = {slot: each for slot, each in self._deleting.items() if each is not due.get(slot)}

    async def finish(self) -> None:
        """Delete all spent claims, also those of later calls, because the process is exiting."""
        self.is_exiting = True
        with suppress(TimeoutError):
            async with asyncio.timeout(self._space.configuration.op_time_us / 1e6):
                await self.delete_spent()
                while self._deleting:  # noqa: ASYNC110
                    await asyncio.sleep(0.005)

    async def _delete_in_batches(self) -> None:
        while self._spent:
            await asyncio.sleep(SPENT_CLAIMS_S / 2)
            await self.delete_spent(time.monotonic())


def _deleted_if_of(holders: tuple[bytes, ...], _header: bytes, salted: bytes, _cluster_us: int) -> Replacement | None:
    return Replacement(DELETE) if salted.startswith(holders, SALT_BYTES) else None


def too_busy(wait_s: float) -> DeadlineExceeded:
    """Return the error for a change that got no turn."""
    return DeadlineExceeded(
        f"other changes of this key took {wait_s:g} s, and nothing was changed: try again, or keep busy keys in an "
        "exact namespace"
    )
