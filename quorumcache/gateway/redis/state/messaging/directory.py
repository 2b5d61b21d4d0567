"""The directory lists the gateways that have subscribers. It is one key in an exact namespace."""

import asyncio
import time
from functools import lru_cache
from typing import Annotated, Final

import msgspec

from quorumcache.client import Client
from quorumcache.driver.flow.call_queue import unrefused
from quorumcache.errors import QuorumCacheError
from quorumcache.redis_store.globs import PATTERN_BYTES_MAX, Glob

#: A gateway leaves the directory if it does not renew its entry for this time.
LEASE_S: Final = 15
_DIRECTORY_KEY: Final = b"\0\xfesubscribers"
_INTEREST_BYTES_MAX: Final = 16 << 10

_Counts = dict[Annotated[bytes, msgspec.Meta(max_length=PATTERN_BYTES_MAX)], int]
_glob: Final = lru_cache(maxsize=1024)(Glob)


class Interest(msgspec.Struct, frozen=True):
    """The subscriptions at one gateway. `channels`, `patterns` and `shard_channels` count subscribers by name."""

    channels: _Counts = {}
    patterns: _Counts = {}
    wants_events: bool = False
    #: True if there are too many names to list. The gateway then gets all messages.
    wants_all: bool = False
    shard_channels: _Counts = {}
    #: The same for shard channels. It is a flag of its own, because a gateway of an earlier version cannot read them.
    wants_all_shards: bool = False

    def receivers(self, channel: bytes, *, is_shard: bool = False) -> int:
        """Return how many of the listed subscribers get a message on `channel`."""
        if is_shard:
            return self.shard_channels.get(channel, 0)
        matching = (count for pattern, count in self.patterns.items() if _glob(pattern).matches(channel))
        return self.channels.get(channel, 0) + sum(matching)

    def bounded(self) -> Interest:
        """Return a form of this interest that is small enough for the directory."""
        if len(msgspec.msgpack.encode(self)) <= _INTEREST_BYTES_MAX:
            return self
        return Interest(wants_events=self.wants_events, wants_all=True, wants_all_shards=bool(self.shard_channels))


NO_INTEREST: Final = Interest()
#: A gateway's id -> the end of its lease in cluster time, and its interest.
_Entries = dict[Annotated[bytes, msgspec.Meta(max_length=64)], tuple[int, Interest]]


class GatewayDirectory:
    """The directory as the gateway `own_id` sees it."""

    def __init__(self, client: Client, own_id: bytes) -> None:
        self._client = client
        self._own_id = own_id
        #: The other gateways at the last read, by id.
        self.others: dict[bytes, Interest] = {}
        self._reading = asyncio.Lock()
        self._read_s = 0.0
        self._failure: QuorumCacheError | None = None

    async def refresh(self, since_s: float) -> None:
        """Read `others`, unless a read has begun after the monotonic time `since_s`. Raises the error of that read."""
        async with self._reading:
            if self._read_s <= since_s:
                began_s = time.monotonic()
                try:
                    with unrefused():  # One read at a time serves all publishers.
                        entries = self._others_in(await self._client.get(_DIRECTORY_KEY))
                    self.others = {name: interest for name, (_, interest) in entries.items()}
                    self._failure = None
                except QuorumCacheError as error:
                    self._failure = error
                self._read_s = began_s
        if self._failure is not None:
            raise self._failure

    async def enter(self, interest: Interest) -> None:
        """Replace this gateway's entry, or remove the entry for `NO_INTEREST`."""

        def changed(stored: bytes | None) -> bytes:
            entries = self._others_in(stored)
            if interest != NO_INTEREST:
                entries[self._own_id] = self._client.time_us + LEASE_S * 1_000_000, interest
            return msgspec.msgpack.encode(entries)

        await self._client.update(_DIRECTORY_KEY, changed, ttl=LEASE_S)

    def _others_in(self, stored: bytes | None) -> _Entries:
        try:
            entries = msgspec.msgpack.decode(stored, type=_Entries) if stored else {}
        except msgspec.DecodeError, RecursionError:
            return {}  # Another writer has damaged the key. The gateways' next renewals repair it.
        now_us = self._client.time_us
        return {name: entry for name, entry in entries.items() if name != self._own_id and entry[0] > now_us}
