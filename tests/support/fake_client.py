"""A cache in a dict, with the methods of `Client` that the caching patterns use.

It is fast enough for thousands of cases, and fails as the test wants.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from types import SimpleNamespace
from typing import Any, cast

from quorumcache.client import Client
from quorumcache.client.runtime.loader_limit import OUTAGE_LOADERS_MAX, LoaderLimit
from quorumcache.client.values.keys import Key, key_bytes
from quorumcache.client.values.serializers import BytesSerializer
from quorumcache.core.client.outcome import UNAVAILABLE, Failed, Found, Missed, Outcome
from quorumcache.errors import OutcomeUnknown, Unavailable

#: The ways in which the cache fails. "" is no failure. With "down", a call fails and does nothing. After "unknown", a
#: write takes effect (done), never does (lost), or does so later (late).
FAILURES = ("", "down", "unknown, done", "unknown, lost", "unknown, late")


class FakeCache:
    """The data that several clients share."""

    def __init__(self) -> None:
        self.clock_us = 0
        self._held: dict[bytes, tuple[int, bytes | None]] = {}
        self._late: list[tuple[bytes, int, bytes | None]] = []
        self._stamps = 0

    @property
    def rows(self) -> dict[bytes, bytes]:
        """Return the values that the cache shows."""
        return {key: value for key, (_, value) in self._held.items() if value is not None}

    def stamp(self) -> int:
        """Return a stamp. As with a real client, later writes have higher stamps."""
        self._stamps += 1
        return self._stamps

    def put(self, key: bytes, stamp: int, value: bytes | None, *, late: bool = False) -> None:
        """Write a value with its stamp. Of two writes of a key, the one with the higher stamp stays."""
        if late:
            self._late.append((key, stamp, value))
        elif stamp > self._held.get(key, (0, None))[0]:
            self._held[key] = (stamp, value)

    def deliver(self) -> None:
        """Apply the late writes, whose outcome was unknown."""
        late, self._late = self._late, []
        for key, stamp, value in late:
            self.put(key, stamp, value)


class FakeClient:
    """A client of the cache."""

    def __init__(self, cache: FakeCache) -> None:
        self.cache = cache
        self.failure = ""
        self.serializer = BytesSerializer()
        self.writer = b"writer"
        self.namespace_name = "default"
        self.configuration = SimpleNamespace(cluster_id="fake")
        self._operations = SimpleNamespace(connection=SimpleNamespace(loader_limit=LoaderLimit(OUTAGE_LOADERS_MAX)))

    def as_client(self) -> Client:
        return cast(Client, self)

    @property
    def time_us(self) -> int:
        self.cache.clock_us += 1
        return self.cache.clock_us

    def check(self, key: Key, value: Any, *, ttl: float | None = None) -> None:
        self.serializer.dumps(value)

    def check_key(self, key: Key) -> None:
        key_bytes(key)

    def check_ttl(self, ttl: float | None) -> None:
        pass

    async def get(self, key: Key) -> bytes | None:
        return (await self.get_many([key])).get(key)

    async def get_many(self, keys: Iterable[Key]) -> dict[Key, bytes]:
        await self._turn()
        return {key: self.cache.rows[key_bytes(key)] for key in keys if key_bytes(key) in self.cache.rows}

    async def read(self, key: Key) -> Outcome:
        try:
            value = await self.get(key)
        except Unavailable as fault:
            return Failed(UNAVAILABLE, str(fault))
        return Missed(4) if value is None else Found(b"", bytes(16) + value)

    def data_of(self, key: Key, found: Found) -> bytes:
        return found.salted[16:]

    async def set_many(self, items: Mapping[Key, bytes], *, ttl: float | None = None) -> None:
        await self._write({key_bytes(key): value for key, value in items.items()})

    async def delete_many(self, keys: Iterable[Key]) -> None:
        await self._write(dict.fromkeys(map(key_bytes, keys), None))

    async def _write(self, rows: Mapping[bytes, bytes | None]) -> None:
        if not rows:
            return
        stamp = self.cache.stamp()
        await self._turn()
        if self.failure != "unknown, lost":
            for key, value in rows.items():
                self.cache.put(key, stamp, value, late=self.failure == "unknown, late")
        if self.failure:
            raise OutcomeUnknown("not confirmed in time")

    async def _turn(self) -> None:
        await asyncio.sleep(0)
        if self.failure == "down":
            raise Unavailable("too few nodes")
