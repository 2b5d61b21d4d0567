"""Keeps a map or set usable while and after a Redis gateway moves it to the exact namespace (docs/redis-storage.md).

A root of the key's type in the exact namespace stands for the key, and hides its fields. So each read of the fields
looks for such a root too. A write looks before and after it writes the fields, and is repeated if a move has begun.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from quorumcache.client.collections.handle import FieldChange, Handle
from quorumcache.client.redis_data.collection import RedisCollection
from quorumcache.client.runtime.engine import now_us
from quorumcache.client.values.envelope import ROOT_KINDS, ROOT_MARK
from quorumcache.client.values.integers import integer_of
from quorumcache.core.client.outcome import Failed, Found, Missed, Outcome, Written
from quorumcache.core.model import (
    DELETE,
    HASH_BYTES,
    PUT,
    SALT_BYTES,
    STAMP_BYTES,
    encode_header,
    header_is_delete,
    header_stamp,
    slot_of,
    slot_parts,
    stamp_time,
)
from quorumcache.core.types.base import FieldEntry, field_name, field_of, field_slot, generation_of, name_field
from quorumcache.errors import OutcomeUnknown, QuorumCacheError, Unavailable

#: The cursor of a moved key: "r", and the next name in hexadecimal.
_MOVED_CURSOR: Final = re.compile("r(?:[0-9a-f]{2})*")
#: How often a write follows a key that is moved and deleted again and again.
_ATTEMPTS_MAX: Final = 16
#: How often a write reads the exact slot if too few nodes vouch for a miss.
_READS_MAX: Final = 4


class _Moved(Exception):
    """Ends a read of the fields, because the key has a root."""

    def __init__(self, root: Found) -> None:
        self.root = root


class SharedHandle(Handle):
    """A key that Redis clients may use as a hash or set."""

    # --- reads ---

    async def _found(self) -> Found | None:
        try:
            return await super()._found()
        except _Moved as moved:
            fields = [self._entry(*item) for item in (await self._collection().items()).items()]
            return Found(moved.root.header, b"", None, fields, len(fields)) if fields else None

    async def _base_found(self) -> Found | None:
        try:
            return await super()._base_found()
        except _Moved as moved:
            if (expires_at_us := await self._collection().expires_at_us()) is None:
                return None
            stamp = header_stamp(moved.root.header)
            return Found(encode_header(self._base, stamp, PUT, bytes(HASH_BYTES), 0, expires_at_us), b"")

    async def _count(self) -> int:
        try:
            return await super()._count()
        except _Moved:
            return await self._collection().count()

    async def _page(self, limit: int, cursor: str | None) -> tuple[list[FieldEntry], str | None]:
        first = bytes.fromhex(cursor[1:]) if isinstance(cursor, str) and _MOVED_CURSOR.fullmatch(cursor) else None
        if first is None:
            try:
                return await super()._page(limit, cursor)
            except _Moved:
                pass  # If the key has moved during the scan, the scan begins again.
        elif self._root_slot() is None:
            return [], None
        limit = integer_of(limit, "limit", 1)
        items = list((await self._collection().items(first or b"", limit + 1)).items())
        following = "r" + items.pop()[0].hex() if len(items) > limit else None
        return [self._entry(*item) for item in items], following

    async def _field(self, name: bytes) -> FieldEntry | None:
        return await super()._field(name) if self._root_slot() is None else (await self._read_fields([name]))[0]

    async def _read_fields(self, names: Sequence[bytes]) -> list[FieldEntry | None]:
        try:
            return await super()._read_fields(names)
        except _Moved:
            items = zip(names, await self._collection().values(names), strict=True)
            return [None if value is None else self._entry(name, value) for name, value in items]

    async def _read(self, slot: bytes) -> Found | None:
        return await super()._read(slot) if self._root_slot() is None else (await self._read_many([slot]))[0]

    async def _read_many(self, slots: Sequence[bytes]) -> list[Found | None]:
        """Raises _Moved if the key has a root."""
        operations, root_slot = self._operations, self._root_slot()
        if root_slot is None:
            return await super()._read_many(slots)
        await operations.open()
        old_us = operations.cluster_us() - 2 * operations.configuration.max_skew_us
        *outcomes, root = await operations.read_many([*slots, root_slot])
        if not self._is_root(root):
            found = [self._certain(outcome) for outcome in outcomes]
            if all(each is not None and stamp_time(generation_of(each.header)) < old_us for each in found):
                return found
            # A whole move may lie between the two reads. The key then has no fields, or those of a late writer.
            if not self._is_root(root := await operations.read(root_slot)):
                return found
        assert isinstance(root, Found)
        raise _Moved(root)

    # --- writes ---

    async def _delete(self) -> None:
        async def in_fields() -> list[Outcome]:
            await super(SharedHandle, self)._delete()
            return [Written(b"")]

        await self._follow(in_fields, self._collection().delete, 1)

    async def _write(
        self, changes: Sequence[FieldChange], expires_at_us: int, base_expires_at_us: int
    ) -> list[Outcome]:
        def in_root() -> Awaitable[bool]:
            if changes[0][0] == self._base:
                return self._collection().expire(expires_at_us)
            return self._collection().change(
                {field_name(field_of(slot)): None if kind == DELETE else value for slot, kind, value, _ in changes}
            )

        def in_fields() -> Awaitable[list[Outcome]]:
            return super(SharedHandle, self)._write(changes, expires_at_us, base_expires_at_us)

        return await self._follow(in_fields, in_root, len(changes))

    async def _follow(
        self, in_fields: Callable[[], Awaitable[list[Outcome]]], in_root: Callable[[], Awaitable[bool]], count: int
    ) -> list[Outcome]:
        """Make a write of `count` parts where the key lives. `in_root` returns False if it finds no root."""
        if (root_slot := self._root_slot()) is None:
            return await in_fields()
        began_us, has_written = now_us(), False
        root = await self._read_root(root_slot)
        try:
            for _ in range(_ATTEMPTS_MAX):
                if self._is_root(root):
                    if has_written:
                        await self._collection().finish_move()
                    if await in_root():
                        return [Written(b"")] * count
                outcomes, has_written = await in_fields(), True
                if all(isinstance(outcome, Failed) for outcome in outcomes):
                    return outcomes
                before, root = root, await self._read_root(root_slot, fences=True)
                # A move would have left a tombstone at least, which nodes keep for longer than op_time.
                is_recent = now_us() < began_us + self._operations.configuration.op_time_us
                is_untouched = is_recent and root.header == before.header
                if not self._is_root(root) and (is_untouched or await self._stand(outcomes)):
                    return outcomes
        except QuorumCacheError as error:
            if not has_written or isinstance(error, OutcomeUnknown):
                raise
            raise OutcomeUnknown(f"written, but a Redis gateway may have moved the key without it: {error}") from None
        raise OutcomeUnknown("written, but Redis gateways moved the key again and again: it may take effect or not")

    async def _stand(self, outcomes: list[Outcome]) -> bool:
        """Return whether no move can have ended the generation that `outcomes` were written in."""
        generations = {outcome.generation for outcome in outcomes if isinstance(outcome, Written)} - {b""}
        (found,) = await super()._read_many([self._probe_slot()])
        return generations <= ({generation_of(found.header)} if found else set())

    async def _read_root(self, slot: bytes, *, fences: bool = False) -> Found | Missed:
        """Read the exact slot. With `fences`, make sure that an expired root does not return."""
        operations = self._operations
        for _ in range(_READS_MAX):
            outcome = await operations.read(slot)
            if isinstance(outcome, Found):
                return outcome
            if not isinstance(outcome, Missed):
                operations.check_miss(outcome)
            elif outcome.vouchers >= operations.configuration.q:
                is_expired = outcome.header and not header_is_delete(outcome.header)
                if not (fences and is_expired) or await self._collection().fence():
                    return outcome
        raise Unavailable("the nodes did not agree in time whether a Redis gateway has moved the key: try again")

    # --- the exact namespace ---

    def _entry(self, name: bytes, value: bytes) -> FieldEntry:
        """Return an item in the form of a stored field. Raises InvalidKey if the name is too long for a field."""
        slot = field_slot(self._base, name_field(self._name(name)))
        return encode_header(slot, bytes(STAMP_BYTES), PUT, bytes(HASH_BYTES), len(value), 0), bytes(SALT_BYTES) + value

    @property
    def _kind(self) -> str:
        return "hash" if self.type == "map" else "set"

    def _collection(self) -> RedisCollection:
        return RedisCollection(self._operations, slot_parts(self._base)[1], self._kind)

    def _is_root(self, outcome: Outcome) -> bool:
        """Return whether the read of the exact slot found a root of this key's type. Raises the error of the read."""
        if not isinstance(outcome, Found):
            self._operations.check_miss(outcome, strict=True)
            return False
        return outcome.salted.startswith(ROOT_MARK + bytes([ROOT_KINDS.index(self._kind)]), SALT_BYTES)

    def _root_slot(self) -> bytes | None:
        """Return the slot of this key in the gateways' default database 0, or None if the key cannot move there."""
        operations = self._operations
        first = {info.type: info.name for info in reversed(operations.configuration.namespaces)}
        key = slot_parts(self._base)[1]
        # Keys that begin with a zero byte belong to other databases. Gateways never move encrypted keys.
        if "exact" not in first or first.get(self.type) != operations.namespace or operations._encryption or not key[0]:
            return None
        slot = slot_of(first["exact"].encode(), key)
        return slot if operations.configuration.rights_table.may_read(operations.writer or b"", slot) else None
