"""Transactions: reads and writes of several exact keys that count as one step (§18)."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import AbstractContextManager, nullcontext
from types import TracebackType
from typing import Any, Final, Self, TypeVar

from msgspec.structs import replace

from quorumcache.core.client.exact.draft import Change
from quorumcache.core.client.outcome import Committed, Conflict, Found, Versioned, Versions
from quorumcache.core.client.transaction.marks import version_of
from quorumcache.core.model import DELETE, PUT, slot_parts
from quorumcache.driver.namespace.operations import Operations
from quorumcache.driver.runtime.backoff import backoff_s
from quorumcache.driver.runtime.engine import Token
from quorumcache.driver.runtime.line import unrefused
from quorumcache.driver.runtime.outcomes import error_of, values_of
from quorumcache.driver.runtime.window import EXACT_BYTES
from quorumcache.driver.values.arguments import Duration, Key, distinct_keys, seconds_of
from quorumcache.driver.values.envelope import is_long_string
from quorumcache.errors import Misuse, QuorumCacheError, TransactionConflict

T = TypeVar("T")

#: The default for how long `transact` tries again after conflicts.
WAIT_S: Final = 30.0
_PAUSE_S_MIN: Final = 0.01
_PAUSE_S_MAX: Final = 0.25


async def read_versions(operations: Operations, slots: Iterable[bytes]) -> dict[bytes, Versioned]:
    """Return the stored bytes and version of each exact slot. Each slot is read at its own moment."""
    wanted = list(slots)

    def begin(token: Token) -> None:
        operations.engine.core.transactions.read(wanted, token)
        operations.engine.window.weigh(token, EXACT_BYTES * len(wanted))  # A commit will follow.
        if wanted:
            operations.engine.statistics.begins("read", wanted[0], token)

    outcome = await operations.runner.one(begin, is_write=False)
    if not isinstance(outcome, Versions):
        raise error_of(outcome)
    return outcome.by_slot


async def commit(
    operations: Operations, expected: Mapping[bytes, bytes], writes: Mapping[bytes, Change]
) -> Committed | Conflict:
    """Apply all `writes` in one step if all slots in `expected` have these versions. Otherwise apply none.

    Raises OutcomeUnknown if the writes may have taken effect. After Unavailable, PermissionDenied or InvalidValue,
    nothing was written.
    """

    def begin(token: Token) -> None:
        engine = operations.engine
        for slot in writes:
            engine.loads.overtake(slot)
        engine.window.weigh(token, sum(EXACT_BYTES + len(change.value) for change in writes.values()))
        engine.core.transactions.commit(dict(expected), writes, token)
        if writes:
            engine.statistics.begins("commit", next(iter(writes)), token)

    outcome = await operations.runner.one(begin, is_write=bool(writes))
    if not isinstance(outcome, Committed | Conflict):
        raise error_of(outcome)
    return outcome


class Transaction:
    """Reads and writes that count as one step. `Client.transaction` returns it. One task at a time may use it.

    Writes stay in memory until the `with` statement ends. Reads see them.
    """

    def __init__(self, operations: Operations) -> None:
        """Internal: use `Client.transaction`."""
        if not operations.is_exact:
            raise Misuse(
                f"the namespace {operations.namespace!r} is of type {operations.type}: transactions are for "
                'namespaces of type "exact". Choose one with client.namespace(name)'
            )
        self._operations = operations
        self._read: dict[bytes, Versioned] = {}
        #: slot -> the stored bytes (None: delete), and their time to live in microseconds (0: no end).
        self._writes: dict[bytes, tuple[bytes | None, int]] = {}
        self._is_open = False

    async def get(self, key: Key, default: Any = None) -> Any:
        """Return the key's value, or `default`. The transaction commits only if no other client changes the key."""
        self._slot(key)
        return (await self.get_many([key])).get(key, default)

    async def get_many(self, keys: Iterable[Key]) -> dict[Key, Any]:
        """Do `get` for many keys in one round trip. Return a dict without the keys that have no value."""
        slots = {key: self._slot(key) for key in distinct_keys(keys)}
        if unread := {slot: None for slot in slots.values() if slot not in self._read and slot not in self._writes}:
            with self._going_on():
                self._read = await read_versions(self._operations, unread) | self._read
        for slot in slots.values():
            if slot not in self._writes and is_long_string(self._read[slot].value or b""):
                self._read[slot] = await self._whole(slot, self._read[slot])
        stored = (
            (key, self._writes[slot][0] if slot in self._writes else self._read[slot].value)
            for key, slot in slots.items()
        )
        return values_of(((key, data) for key, data in stored if data is not None), self._operations.value_of)

    def set(self, key: Key, value: Any, ttl: Duration | None = None) -> None:
        """Set the key when the transaction commits. `ttl` counts from then. The value has 1 MiB at most.

        Raises InvalidKey and InvalidValue.
        """
        self._writes[self._slot(key)] = self._operations.encode(value), self._operations.lifetime_us(ttl)

    def delete(self, key: Key) -> None:
        """Delete the key when the transaction commits."""
        self._writes[self._slot(key)] = None, 0

    async def _whole(self, slot: bytes, root: Versioned) -> Versioned:
        """Read the slot of a large value again, and return the whole value."""
        with unrefused():
            (outcome,) = await self._operations.read_values([slot])
        if type(outcome) is Found:
            return replace(root, value=self._operations.bytes_of(slot, outcome), version=version_of(outcome.header))
        self._operations.check_miss(outcome, strict=True)
        return replace(root, value=None)

    def _going_on(self) -> AbstractContextManager[None]:
        """Return the context for the next operation. Overload may refuse only the first."""
        return unrefused() if self._read else nullcontext()

    def _slot(self, key: Key) -> bytes:
        if not self._is_open:
            raise Misuse("the transaction is not open: use it only inside its `with` statement")
        return self._operations.slot(key)

    async def __aenter__(self) -> Self:
        if self._is_open:
            raise Misuse("the transaction is open already: call client.transaction() for another one")
        await self._operations.open()
        self._read, self._writes, self._is_open = {}, {}, True
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._is_open = False
        if error is None:
            await self._commit()
        elif isinstance(error, Exception) and not isinstance(error, QuorumCacheError) and len(self._read) > 1:
            # A key that changed between two reads may have caused the error. If one did, raise a conflict instead.
            self._writes = {}
            await self._commit()

    async def _commit(self) -> None:
        """Commit. After a conflict, try again unless a key that the transaction read has changed."""
        operations = self._operations
        expected = {slot: each.version for slot, each in self._read.items()}
        retries = Retries(operations.configuration.op_time_us / 1e6)
        while True:
            cluster_us = operations.cluster_us()
            writes = {
                slot: Change(DELETE) if data is None else Change(PUT, data, life_us and cluster_us + life_us)
                for slot, (data, life_us) in self._writes.items()
            }
            with self._going_on():
                outcome = await commit(operations, expected, writes)
            if isinstance(outcome, Committed):
                await operations.release(writes)
                return
            if outcome.current:
                key = slot_parts(next(iter(outcome.current)))[1].decode(errors="replace")
                raise TransactionConflict(
                    f"nothing was written: the key {key[:80]!r} changed after the transaction had read it. "
                    "Run the transaction again; client.transact(function) does that for you"
                )
            await asyncio.sleep(retries.pause_s())


class Retries:
    """The pauses between the attempts of a transaction. `wait` limits the time of all attempts together."""

    def __init__(self, wait: Duration) -> None:
        self._wait_s = seconds_of(wait, "wait", or_zero=True)
        self._end_s = time.monotonic() + self._wait_s
        self._count = 0

    def pause_s(self) -> float:
        """Return how long to pause after a conflict. Raises TransactionConflict if the time is over."""
        self._count += 1
        left_s = self._end_s - time.monotonic()
        if left_s <= 0:
            raise TransactionConflict(
                f"nothing was written: other clients kept changing the transaction's keys for {self._wait_s:g} s "
                f"(attempts: {self._count}). Try again later, or spread the work over more keys"
            )
        return min(left_s, backoff_s(min(self._count, 16), _PAUSE_S_MIN, _PAUSE_S_MAX))


async def transact(operations: Operations, function: Callable[[Transaction], Awaitable[T] | T], wait: Duration) -> T:
    """See `Client.transact`."""
    retries = Retries(wait)
    while True:
        try:
            async with Transaction(operations) as transaction:
                result = function(transaction)
                return await result if isinstance(result, Awaitable) else result
        except TransactionConflict:
            await asyncio.sleep(retries.pause_s())
