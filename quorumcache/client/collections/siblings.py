"""Siblings: a key keeps all values of concurrent writes, until a client merges them."""

from __future__ import annotations

import asyncio
import inspect
import os
from collections.abc import Awaitable, Callable
from typing import Any, ClassVar, Final, NamedTuple, cast

from quorumcache.client.collections.handle import Handle, Snapshot, generation_text
from quorumcache.core.model import PUT, header_slot
from quorumcache.core.types import FIELD_TYPES
from quorumcache.core.types.base import field_slot, highest
from quorumcache.core.types.siblings import SIBLING_FIELD_BYTES, Siblings, encode_seen, standing

_SIBLINGS: Final = cast(Siblings, FIELD_TYPES["siblings"])


class Context(NamedTuple):
    """Identifies the values that a read returned. A write with this context replaces exactly these values."""

    seen: dict[bytes, int]
    generation: str


class Found(NamedTuple):
    """The current values, oldest first, and the context that replaces them."""

    values: list[Any]
    context: Context


class SiblingsHandle(Handle):
    """A key that keeps each value until a writer has read and replaced it, so concurrent writes are never lost.

    It holds at most 256 values, and 64 from one writer.
    """

    type: ClassVar[str] = "siblings"

    async def read(self, *, strict: bool = False) -> Found:
        """Return the current values, and the context for `write`. A missing key has no values."""
        found = await self._found()
        if found is None:
            return Found([], Context({}, ""))
        fields = found.fields or []
        by_header = dict(highest(fields).values())
        operations = self._operations
        values = [
            operations.serializer.loads(operations.decrypt(header_slot(raw), raw, by_header[raw]))
            for raw in standing(by_header)
        ]
        return Found(values, Context(_SIBLINGS.seen_in(fields), generation_text(found)))

    async def values(self, *, strict: bool = False) -> list[Any]:
        """Return the current values, oldest first."""
        return (await self.read()).values

    async def snapshot(self, *, strict: bool = False) -> Snapshot | None:
        """Return the current values with the key's generation, or None if the key does not exist."""
        found = await self.read()
        return Snapshot(found.values, found.context.generation) if found.context.generation else None

    async def write(self, value: Any, context: Context | None = None) -> None:
        """Add `value` to the current values. With the `context` of a read, replace the values of that read."""
        operations = self._operations
        data = operations.serialize(value)
        details = encode_seen(context.seen if context is not None else {})
        await operations.open()
        lock = operations.connection.sibling_locks.get(self._base)
        if lock is None:
            lock = operations.connection.sibling_locks[self._base] = asyncio.Lock()
        # One write at a time. Otherwise a reader could see this client's later write without the earlier one.
        async with lock:
            own = (operations.writer or bytes(32)) + os.urandom(SIBLING_FIELD_BYTES - 32)
            slot = field_slot(self._base, own)
            await self._change([(slot, PUT, data, details)], [own])

    async def resolve(self, merge: Callable[[list[Any]], Any | Awaitable[Any]]) -> Any:
        """Replace several values by `merge(values)`, and return the result. Return a single value as it is, and None
        for no value.

        `merge` gets the oldest value first. Its result should not depend on the order, because others may merge too.
        """
        found = await self.read()
        if len(found.values) < 2:
            return found.values[0] if found.values else None
        merged = merge(found.values)
        if inspect.isawaitable(merged):
            merged = await merged
        await self.write(merged, found.context)
        return merged
