"""Reads the keys of a mirror in batches, whatever their type."""

import asyncio
import sys
from collections.abc import Callable
from hashlib import blake2b
from typing import Any, Final, NamedTuple

import msgspec

from quorumcache.client.collections.any_type import handle_of
from quorumcache.client.collections.counter import CounterHandle
from quorumcache.client.collections.handle import generation_text
from quorumcache.client.collections.siblings import SiblingsHandle
from quorumcache.client.explanation import writer_of
from quorumcache.client.mirror.content import Held, Unreadable
from quorumcache.core.client.outcome import Found, Outcome
from quorumcache.core.model import DELETE, KIND_AT, SALT_BYTES, header_expires_at, header_slot
from quorumcache.core.types import FIELD_TYPES
from quorumcache.driver.namespace.operations import Operations
from quorumcache.driver.runtime.clock import now_us
from quorumcache.driver.scopes.scope import as_barrier
from quorumcache.driver.values.arguments import Key
from quorumcache.driver.values.envelope import STALE_VALUE
from quorumcache.errors import CannotOpen, InvalidValue, Unavailable

#: The most keys of a batch.
BATCH_MAX: Final = 256
#: The size at which batches aim. A batch has to pass a slow link within op_time.
_BATCH_BYTES: Final = 1 << 20
#: The factor by which the number of keys changes at most from one batch to the next.
_BATCH_GROWTH: Final = 4

#: None stands for a miss.
Result = Held | Unavailable | None


class Written(NamedTuple):
    """The version of a plain or exact key. That of siblings is their `Context`."""

    header: bytes
    writer: str


class Reader:
    """Reads keys. `is_expected(key)` says whether an uncertain miss of the key counts as a failed read."""

    def __init__(self, operations: Operations, is_expected: Callable[[Key], bool]) -> None:
        self._operations = operations
        self._is_expected = is_expected
        #: How many keys the next batch should have.
        self.batch_count = _BATCH_GROWTH

    async def read(self, keys: list[Key]) -> list[Result]:
        """Return the result for each of `keys`. Raises the errors that no retry can cure, such as PermissionDenied."""
        results = list(map(_result_of, await self._read_batch(keys)))
        if any(isinstance(result, Unavailable) for result in results):
            self.batch_count = max(1, self.batch_count // _BATCH_GROWTH)
        else:
            size = sum(result.size for result in results if isinstance(result, Held))
            fitting_count = max(1, len(keys) * _BATCH_BYTES // (size + 1))
            self.batch_count = min(fitting_count, _BATCH_GROWTH * self.batch_count, BATCH_MAX)
        return results

    async def _read_batch(self, keys: list[Key]) -> list[Held | BaseException | None]:
        if self._operations.type not in FIELD_TYPES:
            return await self._read_values(keys)
        return await asyncio.gather(*map(self._read_collection, keys), return_exceptions=True)

    @as_barrier
    async def _read_collection(self, key: Key) -> Held | None:
        handle = handle_of(self._operations, key)
        if isinstance(handle, SiblingsHandle):
            values, context = await handle.read()
            return Held(values, _size_of(values), context) if context.generation else None
        if (found := await handle._found()) is None:
            return None
        fields = found.fields or []
        value = handle._value_of(fields)
        stored = value if isinstance(handle, CounterHandle) else _digest_of(fields)
        return Held(value, _size_of(value), (generation_text(found), stored))

    async def _read_values(self, keys: list[Key]) -> list[Held | BaseException | None]:
        slots = list(map(self._operations.slot, keys))
        results: list[Held | BaseException | None] = []
        for key, slot, outcome in zip(keys, slots, await self._operations.read_values(slots), strict=True):
            try:
                results.append(self._held_in(key, slot, outcome))
            except (Unavailable, InvalidValue, CannotOpen) as error:
                results.append(error.with_traceback(None))
        return results

    def _held_in(self, key: Key, slot: bytes, outcome: Outcome) -> Held | None:
        operations = self._operations
        if type(outcome) is not Found:
            needs_vouchers = self._is_expected(key) and not operations.is_primary
            operations.check_miss(outcome, strict=True if needs_vouchers else None)
            return None
        expires_at_us = header_expires_at(outcome.header)
        try:
            expires_at_us = operations.present(slot, outcome).ends_us
            value = operations.decode((slot, outcome))
        except (InvalidValue, CannotOpen) as error:
            value = Unreadable(type(error), str(error))
        if value is STALE_VALUE or (left_s := operations.left_s(expires_at_us)) is None:
            return None
        version = Written(outcome.header, writer_of(operations, outcome))
        return Held(value, len(outcome.salted), version, now_us() + left_s * 1e6)


def _result_of(read: Held | BaseException | None) -> Result:
    if isinstance(read, InvalidValue | CannotOpen):
        unreadable = Unreadable(type(read), str(read))
        return Held(unreadable, len(unreadable.text), unreadable)
    if isinstance(read, BaseException) and not isinstance(read, Unavailable):
        raise read
    return read


def _digest_of(fields: list[tuple[bytes, bytes]]) -> bytes:
    """Return a hash of the names and stored values of a map or set."""
    stored = sorted((header_slot(raw), salted[SALT_BYTES:]) for raw, salted in fields if raw[KIND_AT] != DELETE)
    return blake2b(msgspec.msgpack.encode(stored), digest_size=16).digest()


def _size_of(value: Any) -> int:
    """Return the approximate memory of a collection's value."""
    parts = [*value, *value.values()] if isinstance(value, dict) else value
    return sys.getsizeof(value) + (sum(map(_size_of, parts)) if isinstance(parts, list | set | frozenset) else 0)
