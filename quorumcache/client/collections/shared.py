"""Keeps a map or set usable after a Redis gateway has moved it to the exact namespace (docs/redis-databases.md).

A write checks the exact namespace first. A read checks there only if the key's own namespace has nothing.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final, NamedTuple

from quorumcache.client.collections.handle import FieldChange, Handle
from quorumcache.client.redis_data.collection import RedisCollection
from quorumcache.client.values.envelope import ROOT_KINDS, ROOT_MARK
from quorumcache.client.values.integers import integer_of
from quorumcache.core.client.outcome import Found, Outcome, Written
from quorumcache.core.model import (
    HASH_BYTES,
    PUT,
    SALT_BYTES,
    STAMP_BYTES,
    encode_header,
    slot_of,
    slot_parts,
)
from quorumcache.core.types.base import FieldEntry, field_name, field_of, field_slot, name_field

#: The cursor of a moved key: "r", and the next name in hexadecimal.
_MOVED_CURSOR: Final = re.compile("r(?:[0-9a-f]{2})*")


class _Moved(NamedTuple):
    root: Found
    collection: RedisCollection


class SharedHandle(Handle):
    """A key that Redis clients may use as a hash or set."""

    async def _delete(self) -> None:
        if moved := await self._moved():
            await moved.collection.delete()
        await super()._delete()

    async def _found(self) -> Found | None:
        if (found := await super()._found()) or not (moved := await self._moved()):
            return found
        fields = [self._entry(*item) for item in (await moved.collection.items()).items()]
        return Found(moved.root.header, b"", None, fields, len(fields))

    async def _base_found(self) -> Found | None:
        if (found := await super()._base_found()) or not (moved := await self._moved()):
            return found
        return moved.root

    async def _count(self) -> int:
        if (count := await super()._count()) or not (moved := await self._moved()):
            return count
        return await moved.collection.count()

    async def _page(self, limit: int, cursor: str | None) -> tuple[list[FieldEntry], str | None]:
        first = bytes.fromhex(cursor[1:]) if isinstance(cursor, str) and _MOVED_CURSOR.fullmatch(cursor) else None
        page = await super()._page(limit, cursor) if first is None else ([], None)
        if any(page) or not (moved := await self._moved()):
            return page
        # If the key has moved during the scan, the scan begins again.
        limit = integer_of(limit, "limit", 1)
        items = list((await moved.collection.items(first or b"", limit + 1)).items())
        following = "r" + items.pop()[0].hex() if len(items) > limit else None
        return [self._entry(*item) for item in items], following

    async def _field(self, name: bytes) -> FieldEntry | None:
        return await super()._field(name) or (await self._moved_fields([name]))[0]

    async def _read_fields(self, names: Sequence[bytes]) -> list[FieldEntry | None]:
        entries = await super()._read_fields(names)
        return entries if any(entries) else await self._moved_fields(names)

    async def _moved_fields(self, names: Sequence[bytes]) -> list[FieldEntry | None]:
        if not (moved := await self._moved()):
            return [None] * len(names)
        items = zip(names, await moved.collection.values(names), strict=True)
        return [None if value is None else self._entry(name, value) for name, value in items]

    async def _write(
        self, changes: Sequence[FieldChange], expires_at_us: int, base_expires_at_us: int
    ) -> list[Outcome]:
        if moved := await self._moved():
            if changes[0][0] == self._base:
                exists = await moved.collection.expire(expires_at_us)
            else:
                exists = await moved.collection.change(
                    {field_name(field_of(slot)): value if kind == PUT else None for slot, kind, value, _ in changes}
                )
            if exists:
                return [Written(b"")] * len(changes)
        return await super()._write(changes, expires_at_us, base_expires_at_us)

    def _entry(self, name: bytes, value: bytes) -> FieldEntry:
        """Return an item in the form of a stored field. Raises InvalidKey if the name is too long for a field."""
        slot = field_slot(self._base, name_field(self._name(name)))
        return encode_header(slot, bytes(STAMP_BYTES), PUT, bytes(HASH_BYTES), len(value), 0), bytes(SALT_BYTES) + value

    async def _moved(self) -> _Moved | None:
        """Return the hash or set of this name in the gateways' default database 0, or None if there is none."""
        operations, kind = self._operations, "hash" if self.type == "map" else "set"
        first = {info.type: info.name for info in reversed(operations.configuration.namespaces)}
        key = slot_parts(self._base)[1]
        # Keys that begin with a zero byte belong to other databases. Gateways never move encrypted keys.
        if "exact" not in first or first.get(self.type) != operations.namespace or operations._encryption or not key[0]:
            return None
        slot = slot_of(first["exact"].encode(), key)
        if not operations.configuration.rights_table.may_read(operations.writer or b"", slot):
            return None
        root = await operations.read(slot)
        if not isinstance(root, Found):
            operations.check_miss(root)
            return None
        if not root.salted.startswith(ROOT_MARK + bytes([ROOT_KINDS.index(kind)]), SALT_BYTES):
            return None
        return _Moved(root, RedisCollection(operations, key, kind))
