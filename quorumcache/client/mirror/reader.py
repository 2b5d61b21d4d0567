"""Reads the keys of a mirror in batches, whatever their type."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable
from typing import Any, Final

from quorumcache.client.collections.any_type import handle_of
from quorumcache.client.mirror.content import Held, Unreadable
from quorumcache.core.client.outcome import Found, Outcome
from quorumcache.core.types import FIELD_TYPES
from quorumcache.driver.namespace.operations import Operations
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


class Reader:
    """Reads keys. `is_expected(key)` says whether an uncertain miss of the key counts as a failed read."""

    def __init__(self, operations: Operations, is_expected: Callable[[Key], bool]) -> None:
        self._operations = operations
        self._is_expected = is_expected
        #: How many keys the next batch should have.
        self.batch_count = _BATCH_GROWTH

    async def read(self, keys: list[Key]) -> list[Result]:
        """Return the result for each of `keys`. Raises the errors that no retry can cure, such as PermissionDenied."""
        read = self._read_collections if self._operations.type in FIELD_TYPES else self._read_values
        results = list(map(_result_of, await read(keys)))
        if any(isinstance(result, Unavailable) for result in results):
            self.batch_count = max(1, self.batch_count // _BATCH_GROWTH)
        else:
            size = sum(result.size for result in results if isinstance(result, Held))
            fitting_count = max(1, len(keys) * _BATCH_BYTES // (size + 1))
            self.batch_count = min(fitting_count, _BATCH_GROWTH * self.batch_count, BATCH_MAX)
        return results

    async def _read_collections(self, keys: list[Key]) -> list[Held | BaseException | None]:
        return await asyncio.gather(*map(self._read_collection, keys), return_exceptions=True)

    async def _read_collection(self, key: Key) -> Held | None:
        snapshot = await handle_of(self._operations, key).snapshot()
        return None if snapshot is None else Held(snapshot.value, _size_of(snapshot.value), snapshot)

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
        if (value := operations.decode((slot, outcome))) is STALE_VALUE:
            return None
        left_s = operations.left_s(operations.present(slot, outcome).ends_us)
        return None if left_s is None else Held(value, len(outcome.salted), outcome.header, left_s)


def _result_of(read: Held | BaseException | None) -> Result:
    if isinstance(read, InvalidValue | CannotOpen):
        unreadable = Unreadable(type(read), str(read))
        return Held(unreadable, len(unreadable.text), unreadable)
    if isinstance(read, BaseException) and not isinstance(read, Unavailable):
        raise read
    return read


def _size_of(value: Any) -> int:
    """Return the approximate memory of a collection's value."""
    parts = [*value, *value.values()] if isinstance(value, dict) else value
    return sys.getsizeof(value) + (sum(map(_size_of, parts)) if isinstance(parts, list | set | frozenset) else 0)
